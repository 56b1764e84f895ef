"""Verify a server's certificate chain with OpenSSL, GnuTLS, NSS, Go, Java and Mbed TLS."""

import ssl
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path

import pytest

from tests.support.services.third_party_programs import (
    BUILD_TIMEOUT_S,
    DOWNLOAD_DIR,
    compile_go_program,
    find_program_or_skip_test,
    make_env_with_library_paths,
)

LIBRARIES = ("OpenSSL", "GnuTLS", "NSS", "Go", "Java")
TIMEOUT_S = 60

GO_SOURCE = """\
package main

import ("crypto/x509"; "encoding/pem"; "fmt"; "os")

func load(name string) *x509.CertPool {
    text, _ := os.ReadFile(name)
    pool := x509.NewCertPool()
    pool.AppendCertsFromPEM(text)
    return pool
}

func main() {
    text, _ := os.ReadFile("served.pem")
    block, _ := pem.Decode(text)
    leaf, err := x509.ParseCertificate(block.Bytes)
    if err == nil {
        options := x509.VerifyOptions{Roots: load("root.pem"), Intermediates: load("sent.pem")}
        _, err = leaf.Verify(options)
    }
    if err != nil { fmt.Println(err); os.Exit(1) }
}
"""
JAVA_SOURCE = """\
import java.io.FileInputStream;
import java.security.KeyStore;
import java.security.cert.*;
import javax.net.ssl.*;

public class Verify {
    public static void main(String[] args) throws Exception {
        CertificateFactory factory = CertificateFactory.getInstance("X.509");
        KeyStore store = KeyStore.getInstance("JKS");
        store.load(null, null);
        store.setCertificateEntry(
            "root", factory.generateCertificate(new FileInputStream("root.pem")));
        TrustManagerFactory trust = TrustManagerFactory.getInstance("PKIX");
        trust.init(store);
        X509Certificate[] chain = factory.generateCertificates(new FileInputStream("served.pem"))
            .toArray(new X509Certificate[0]);
        ((X509TrustManager) trust.getTrustManagers()[0]).checkServerTrusted(chain, "ECDHE_ECDSA");
    }
}
"""
MBED_TLS_SOURCE = r"""
#include <stdio.h>
#include <mbedtls/net_sockets.h>
#include <mbedtls/ssl.h>
#include <mbedtls/version.h>
#if MBEDTLS_VERSION_MAJOR < 4
#include <mbedtls/ctr_drbg.h>
#include <mbedtls/entropy.h>
#endif

/* The mesh under test runs on a fake clock. */
static int ignore_dates(void *context, mbedtls_x509_crt *crt, int depth, uint32_t *flags) {
    *flags &= ~(MBEDTLS_X509_BADCERT_EXPIRED | MBEDTLS_X509_BADCERT_FUTURE);
    return 0;
}

/* Arguments: root file, server name, port on 127.0.0.1. Prints the handshake's result code. */
int main(int argc, char **argv) {
    mbedtls_net_context net; mbedtls_net_init(&net);
    mbedtls_ssl_context ssl; mbedtls_ssl_init(&ssl);
    mbedtls_ssl_config conf; mbedtls_ssl_config_init(&conf);
    mbedtls_x509_crt root; mbedtls_x509_crt_init(&root);
#if MBEDTLS_VERSION_MAJOR < 4
    mbedtls_entropy_context entropy; mbedtls_entropy_init(&entropy);
    mbedtls_ctr_drbg_context rng; mbedtls_ctr_drbg_init(&rng);
    mbedtls_ctr_drbg_seed(&rng, mbedtls_entropy_func, &entropy, NULL, 0);
    mbedtls_ssl_conf_rng(&conf, mbedtls_ctr_drbg_random, &rng);
#else
    psa_crypto_init();
#endif
    mbedtls_ssl_config_defaults(
        &conf, MBEDTLS_SSL_IS_CLIENT, MBEDTLS_SSL_TRANSPORT_STREAM, MBEDTLS_SSL_PRESET_DEFAULT);
    mbedtls_ssl_conf_ca_chain(&conf, &root, NULL);
    mbedtls_ssl_conf_authmode(&conf, MBEDTLS_SSL_VERIFY_REQUIRED);
    mbedtls_ssl_conf_verify(&conf, ignore_dates, NULL);
    mbedtls_ssl_setup(&ssl, &conf);
    mbedtls_ssl_set_hostname(&ssl, argv[2]);
    mbedtls_ssl_set_bio(&ssl, &net, mbedtls_net_send, mbedtls_net_recv, NULL);
    int result = mbedtls_x509_crt_parse_file(&root, argv[1]);
    if (!result) result = mbedtls_net_connect(&net, "127.0.0.1", argv[3], MBEDTLS_NET_PROTO_TCP);
    if (!result) result = mbedtls_ssl_handshake(&ssl);
    printf("%x", -result);
    return 0;
}
"""


def run_verifier(command: Sequence[str], directory: Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        command,
        cwd=directory,
        env=make_env_with_library_paths(),
        capture_output=True,
        text=True,
        check=False,
        timeout=TIMEOUT_S,
    )


class ChainVerifier:
    """One TLS library's path validation. Skips the test if the library is not installed."""

    def __init__(self, library: str, workdir: Path) -> None:
        self.library, self._workdir = library, workdir
        if library == "Go":
            (workdir / "verify.go").write_text(GO_SOURCE)
            compile_go_program(workdir / "verify.go", workdir / "verify")
        elif library == "Java":
            (workdir / "Verify.java").write_text(JAVA_SOURCE)
            command = [find_program_or_skip_test("javac"), "Verify.java"]
            subprocess.run(command, cwd=workdir, check=True, timeout=BUILD_TIMEOUT_S)

    def find_error(self, root: bytes, *served: bytes, download_crls: bool = False) -> str:
        """Return why a client that trusts only `root` rejects the chain, or "" if it does not.

        Only OpenSSL and Java support `download_crls`.
        """
        directory = Path(tempfile.mkdtemp(dir=self._workdir))
        files = {"root": (root,), "served": served, "sent": served[1:]}
        files |= {str(number): (der,) for number, der in enumerate(served)}
        for name, certificates in files.items():
            (directory / f"{name}.pem").write_text(
                "".join(map(ssl.DER_cert_to_PEM_cert, certificates))
            )
        command = self._build_command(directory, len(served), download_crls=download_crls)
        result = run_verifier(command, directory)
        return result.stdout + result.stderr if result.returncode else ""

    def _build_command(self, directory: Path, length: int, *, download_crls: bool) -> list[str]:
        if self.library == "Go":
            return [str(self._workdir / "verify")]
        if self.library == "Java":
            properties = ("com.sun.net.ssl.checkRevocation", "com.sun.security.enableCRLDP")
            options = [f"-D{name}=true" for name in properties if download_crls]
            return [
                find_program_or_skip_test("java"),
                *options,
                "-cp",
                str(self._workdir),
                "Verify",
            ]
        if self.library == "NSS":
            certutil = find_program_or_skip_test("certutil")
            for line in ("-N --empty-password", "-A -n root -t C,, -a -i root.pem"):
                run_verifier([certutil, "-d", "sql:.", *line.split()], directory).check_returncode()
            line = "vfychain -d sql:. -pp -u 1 " + " ".join(f"-a {n}.pem" for n in range(length))
        elif self.library == "GnuTLS":
            line = "certtool --verify --load-ca-certificate root.pem --infile served.pem"
        else:
            crls = "-crl_download -crl_check" if download_crls else ""
            line = f"openssl verify -purpose sslserver {crls} -CAfile root.pem"
            line += " -untrusted sent.pem 0.pem" if length > 1 else " 0.pem"
        program, *arguments = line.split()
        return [find_program_or_skip_test(program), *arguments]


def compile_mbed_tls_client(workdir: Path, installed_in: Path | None = None) -> Path:
    """Compile the Mbed TLS client, or skip the test if the library is not installed."""
    prefixes = (installed_in,) if installed_in else (DOWNLOAD_DIR / "usr", Path("/usr"))
    prefix = next((path for path in prefixes if (path / "include/mbedtls/ssl.h").exists()), None)
    if prefix is None:
        pytest.skip("libmbedtls-dev is not installed (try make services)")
    (workdir / "client.c").write_text(MBED_TLS_SOURCE)
    command = [find_program_or_skip_test("cc"), "client.c", "-o", "client", f"-I{prefix}/include"]
    command += [f"-L{directory}" for directory in prefix.glob("lib/*-linux-gnu")]
    if installed_in:
        command += [f"-L{prefix}/lib", f"-Wl,--disable-new-dtags,-rpath,{prefix}/lib"]
        command += ["-lmbedtls", "-lmbedx509", "-ltfpsacrypto"]
    else:
        command += [f"-l:libmbed{name}.a" for name in ("tls", "x509", "crypto")]
    subprocess.run(command, cwd=workdir, check=True, timeout=BUILD_TIMEOUT_S)
    return workdir / "client"

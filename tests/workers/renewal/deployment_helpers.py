"""Deploy certificates to a test home, with hooks that succeed or fail."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import override

import msgspec
import pytest

from broker.common.clock import boottime_ms
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from broker.wire.processes.work import InstallResult
from tests.support.workers.small_ca import DOMAIN, SmallCA
from workers.renewal.certificate_deployer import CertificateDeployer
from workers.renewal.hook import (
    BlockingHookWaiter,
)
from workers.renewal.hookset import HookSet
from workers.renewal.probe import ServedCertificate, TLSPortProber
from workers.renewal.reusable_certificate import (
    CertificateDeploymentRequirements,
)
from workers.shared.certificates.store import CertificateStore

FAIL_UNTIL_FIXED_HOOK = "test -e mended || test $(readlink $CERTMESH_LIVE_DIR) = v0001"


def make_certificate_deployer(
    paths: Paths, settings: Settings, **policy: object
) -> CertificateDeployer:
    """Return a `CertificateDeployer` for `nas`.

    `policy` overrides fields of the `[renewal]` settings.
    """
    return CertificateDeployer(
        store=CertificateStore(paths.certificates, "nas"),
        hooks=HookSet(paths, settings, BlockingHookWaiter()),
        prober=TLSPortProber(BlockingHookWaiter()),
        policy=msgspec.structs.replace(settings.renewal, **policy),
        server_name=f"nas.{DOMAIN}",
    )


def make_certificate_criteria(paths: Paths, *roots: bytes) -> CertificateDeploymentRequirements:
    """Return the criteria for reusing an undeployed certificate, given these trusted roots."""
    return CertificateDeploymentRequirements(
        roots, (f"nas.{DOMAIN}",), 0.667, paths.trust / "crl.pem"
    )


def deploy_new_certificate(
    deployer: CertificateDeployer, ca: SmallCA, **signed: object
) -> InstallResult:
    """Sign a new certificate and deploy it."""
    leaf = ca.sign_csr(deployer.store.prepare_csr(), "nas", **signed)  # type: ignore[arg-type]  # any keyword of `sign`
    return deployer.install_and_deploy(leaf, ca.issuing, ca.root)


def read_live_version_name(deployer: CertificateDeployer) -> str:
    """Return the name of the live version directory."""
    return str(deployer.store.live_symlink_path.readlink())


def replace_hooks_with_shell_command(paths: Paths, text: str) -> None:
    """Configure a shell command as the only hook. It runs in the node's home directory."""
    command = ["/bin/sh", "-c", f"cd {paths.home}; {text}"]
    entry = f'[[hook]]\nname = "web"\ncommand = {json.dumps(command)}\n'
    before = paths.settings.read_text().partition("[[hook]]")[0]
    paths.settings.write_text(before + entry)


def deploy_with_failing_hook(
    deployer: CertificateDeployer, paths: Paths, ca: SmallCA, **signed: object
) -> InstallResult:
    """Install a good certificate, then one whose hook fails."""
    deploy_new_certificate(deployer, ca)
    replace_hooks_with_shell_command(paths, FAIL_UNTIL_FIXED_HOOK)
    return deploy_new_certificate(deployer, ca, **signed)


class StopOnFileWaiter(BlockingHookWaiter):
    """A waiter that signals shutdown once the file `when` exists."""

    def __init__(self, when: Path) -> None:
        self._when = when

    @override
    def wait(self, wait_ms: int, *descriptors: int) -> None:
        """Wait at most 20 ms, so that the shutdown is noticed."""
        super().wait(min(wait_ms, 20), *descriptors)

    @override
    def stopping(self) -> bool:
        return self._when.exists()


def make_deployer_stopped_by_file(
    paths: Paths, settings: Settings, when: Path
) -> CertificateDeployer:
    """Return a `CertificateDeployer` for `nas` that shuts down once the file `when` exists."""
    deployer, pause = make_certificate_deployer(paths, settings), StopOnFileWaiter(when)
    deployer.hooks = HookSet(paths, settings, pause)
    deployer.prober = TLSPortProber(pause, probe_function=lambda *_: ServedCertificate("other"))
    return deployer


def hold_hook_timeout_until(monkeypatch: pytest.MonkeyPatch, is_ready: Callable[[], bool]) -> None:
    """Stop the hook runner's clock until the hook has set up what its timeout is to interrupt."""
    began_ms = boottime_ms()
    monkeypatch.setattr(
        "workers.renewal.hook.boottime_ms", lambda: boottime_ms() if is_ready() else began_ms
    )

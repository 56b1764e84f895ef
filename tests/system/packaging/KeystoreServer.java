import java.io.FileInputStream;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.KeyStore;
import javax.net.ssl.KeyManagerFactory;
import javax.net.ssl.SSLContext;
import javax.net.ssl.SSLSocket;

/** Completes TLS handshakes on a port with the keystore in a directory. It cannot reload. */
public class KeystoreServer {
    public static void main(String[] args) throws Exception {
        char[] password = Files.readString(Path.of(args[0], "keystore.password")).toCharArray();
        KeyStore store = KeyStore.getInstance("PKCS12");
        store.load(new FileInputStream(args[0] + "/keystore.p12"), password);
        KeyManagerFactory keys = KeyManagerFactory.getInstance("PKIX");
        keys.init(store, password);
        SSLContext context = SSLContext.getInstance("TLS");
        context.init(keys.getKeyManagers(), null, null);
        var server = context.getServerSocketFactory().createServerSocket(Integer.parseInt(args[1]));
        while (true) {
            try (var client = (SSLSocket) server.accept()) {
                client.setSoTimeout(5000);
                client.startHandshake();
            } catch (java.io.IOException error) {
                // A probe may offer only a key type that this server lacks.
            }
        }
    }
}

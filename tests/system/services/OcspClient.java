import java.io.FileInputStream;
import java.net.URI;
import java.security.cert.*;
import java.util.*;

/** Usage: ROOT ISSUER URL LEAF... Prints "good" or the reason for rejecting each leaf. */
public class OcspClient {
    static X509Certificate load(String file) throws Exception {
        try (var input = new FileInputStream(file)) {
            return (X509Certificate) CertificateFactory.getInstance("X.509").generateCertificate(input);
        }
    }

    public static void main(String[] args) throws Exception {
        for (String leaf : Arrays.copyOfRange(args, 3, args.length)) {
            var validator = CertPathValidator.getInstance("PKIX");
            var checker = (PKIXRevocationChecker) validator.getRevocationChecker();
            checker.setOcspResponder(URI.create(args[2]));
            checker.setOptions(EnumSet.of(
                PKIXRevocationChecker.Option.ONLY_END_ENTITY, PKIXRevocationChecker.Option.NO_FALLBACK));
            var parameters = new PKIXParameters(Set.of(new TrustAnchor(load(args[0]), null)));
            parameters.addCertPathChecker(checker);
            var chain = List.of(load(leaf), load(args[1]));
            try {
                validator.validate(CertificateFactory.getInstance("X.509").generateCertPath(chain), parameters);
                System.out.println("good");
            } catch (CertPathValidatorException error) {
                System.out.println(error.getReason().toString().toLowerCase());
            }
        }
    }
}

// Verifier verifies a signature with the module for each line of its input. Java imports the public
// key once, as a session object.

import java.security.*;

class Verifier {
  public static void main(String[] args) throws Exception {
    Provider tumbler = Security.getProvider("SunPKCS11").configure("--name=Tumbler\nlibrary=" + System.getenv("MODULE"));
    KeyPair pair = KeyPairGenerator.getInstance("EC", "SunEC").generateKeyPair();
    PublicKey imported = (PublicKey) KeyFactory.getInstance("EC", tumbler).translateKey(pair.getPublic());
    Signature signer = Signature.getInstance("SHA256withECDSA", "SunEC"), verifier = Signature.getInstance("SHA256withECDSA", tumbler);
    do {
      signer.initSign(pair.getPrivate());
      signer.update((byte) 1);
      verifier.initVerify(imported);
      verifier.update((byte) 1);
      System.out.println("verified: " + verifier.verify(signer.sign()));
    } while (System.in.read() >= 0);
  }
}

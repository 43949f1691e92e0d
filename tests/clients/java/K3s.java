import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Arrays;
import org.testcontainers.k3s.K3sContainer;
import org.testcontainers.utility.DockerImageName;

/** Starts an image with the module k3s of Testcontainers, and runs a command against it. */
public final class K3s {
  private K3s() {}

  /** Takes the image and the command, and exits with the command's exit code. */
  public static void main(String[] args) throws IOException, InterruptedException {
    var image = DockerImageName.parse(args[0]).asCompatibleSubstituteFor("rancher/k3s");
    var command = new ProcessBuilder(Arrays.copyOfRange(args, 1, args.length)).inheritIO();
    int code;
    try (var cluster = new K3sContainer(image)) {
      cluster.withLogConsumer(frame -> System.err.print(frame.getUtf8String())).start();
      Files.writeString(Path.of(System.getenv("KUBECONFIG")), cluster.getKubeConfigYaml());
      code = command.start().waitFor();
    }
    System.exit(code);
  }
}

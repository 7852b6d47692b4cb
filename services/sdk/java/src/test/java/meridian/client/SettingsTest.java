package meridian.client;

import static meridian.client.ClientTest.assertReason;
import static org.junit.jupiter.api.Assertions.assertEquals;

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.attribute.PosixFilePermissions;
import java.util.List;
import java.util.Map;
import meridian.client.shaded.io.grpc.Metadata;
import meridian.client.shaded.io.grpc.Status;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;

/** Resolves settings without connecting. */
class SettingsTest {
  @Test
  void usesAContextsKeyOnlyForItsCluster(@TempDir Path home) throws IOException {
    Path file = Files.writeString(Files.createDirectory(home.resolve("meridian")).resolve("contexts.toml"), """
        current = "prod" # a comment

        [contexts.prod]
        endpoints = [
          "https://localhost:1",
          'localhost:2',
        ]
        tls_ca = "ca.crt"
        api_key_file = "prod.key"
        """);
    Map<String, String> environment = Map.of("XDG_CONFIG_HOME", home.toString());
    Files.setPosixFilePermissions(file, PosixFilePermissions.fromString("rw-r--r--"));
    assertReason("BAD_SETTINGS", () -> Settings.resolve(Map.of(), environment));
    Files.setPosixFilePermissions(file, PosixFilePermissions.fromString("rw-------"));
    Settings settings = Settings.resolve(Map.of(), environment);
    assertEquals("[https://localhost:1, https://localhost:2]", settings.endpoints().keySet().toString());
    assertEquals(Map.of("tls_ca", "ca.crt", "api_key_file", "prod.key"), settings.credentials());
    assertEquals(Map.of(), Settings.resolve(Map.of("endpoints", "localhost:3"), environment).credentials());
    assertReason("BAD_SETTINGS", () -> Settings.resolve(Map.of("context", "missing"), environment));
  }

  @Test
  void aPlainHttpResponseIsFinalUnlessAProxyReportsAnOutage() {
    Map.of(405, "FOREIGN", 503, "UNREACHABLE").forEach((code, reason) -> {
      for (String problem : List.of("invalid content-type: text/html", "missing content-type in response headers")) {
        Status status = Status.UNKNOWN.withDescription("HTTP status code " + code + "\n" + problem + "\ntrailers: Metadata()");
        assertEquals(reason, Errors.of(status, new Metadata(), new Endpoint("localhost", 1, false)).reason());
      }
    });
  }

  @Test
  void rejectsBadEndpointsAndPlaintextKeys() {
    assertReason("BAD_SETTINGS", () -> Settings.resolve(Map.of("endpoints", "localhost"), Map.of()));
    assertReason("BAD_SETTINGS", () -> Settings.resolve(Map.of("endpoints", "http://node.invalid:1", "api_key", "secret"), Map.of()));
  }
}

package meridian.client;

import java.util.Optional;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** The address of a node's client listener. */
record Endpoint(String host, int port, boolean isTls) {
  private static final Pattern URL = Pattern.compile("(?:(https?)://)?([\\w.-]+|\\[[\\p{XDigit}:.]+]):(\\d{1,5})/?");

  static Endpoint parse(String text, boolean defaultsToTls) {
    return tryParse(text, defaultsToTls)
        .orElseThrow(() -> Errors.settings("invalid endpoint \"" + text + "\": expected https://HOST:PORT or http://HOST:PORT"));
  }

  static Optional<Endpoint> tryParse(String text, boolean defaultsToTls) {
    Matcher url = URL.matcher(text.strip());
    if (!url.matches() || Integer.parseInt(url.group(3)) > 65535) {
      return Optional.empty();
    }
    boolean isTls = url.group(1) == null ? defaultsToTls : url.group(1).equals("https");
    return Optional.of(new Endpoint(url.group(2), Integer.parseInt(url.group(3)), isTls));
  }

  boolean isLoopback() {
    return host.matches("localhost|127(\\.\\d+){3}|\\[::1]");
  }

  @Override
  public String toString() {
    return (isTls ? "https://" : "http://") + host + ":" + port;
  }
}

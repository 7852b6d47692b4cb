package meridian.client;

import io.grpc.ChannelCredentials;
import io.grpc.InsecureChannelCredentials;
import io.grpc.ManagedChannelBuilder;
import io.grpc.TlsChannelCredentials;
import io.grpc.netty.NettyChannelBuilder;
import java.io.File;
import java.io.IOException;
import java.lang.System.Logger.Level;
import java.nio.file.Path;
import java.util.Map;
import java.util.regex.Pattern;

/** The API key and TLS files of a client. The files are read again while it runs, so they can be rotated without a restart. */
final class Credentials {
  private static final Pattern API_KEY = Pattern.compile("mk_[0-9a-f]{16}_[0-9a-f]{64}");
  private static final long KEY_RELOAD_INTERVAL_MS = 1000;
  /** HTTP/2 flow-control window. The default would throttle a link with high latency. */
  private static final int WINDOW_BYTES = 16 << 20;

  private final Map<String, String> settings;
  private String apiKey;
  private long loadedAtMs = Time.nowMs();
  private boolean reloadFailed;
  private ChannelCredentials tls;

  Credentials(Map<String, String> settings) {
    this.settings = settings;
    if (settings.containsKey("api_key") && settings.containsKey("api_key_file")) {
      throw Errors.settings("an API key and an API key file are both set; set only one of them");
    }
    if (settings.containsKey("tls_key") && !settings.containsKey("tls_cert")) {
      throw Errors.settings("MERIDIAN_TLS_KEY is set and MERIDIAN_TLS_CERT is not; set both, or neither");
    }
    apiKey = settings.containsKey("api_key") ? validate(settings.get("api_key"), "") : readKeyFile();
    tls = readTlsFiles();
  }

  /** Returns the API key, or null. Set {@code reload} after a node has rejected the key. */
  synchronized String apiKey(boolean reload) {
    if (settings.containsKey("api_key_file") && (reload || Time.nowMs() - loadedAtMs >= KEY_RELOAD_INTERVAL_MS)) {
      loadedAtMs = Time.nowMs();
      try {
        apiKey = readKeyFile();
        reloadFailed = false;
      } catch (MeridianException e) {
        // The file may be partly written.
        Errors.LOG.log(reloadFailed ? Level.DEBUG : Level.WARNING, "still using the previous API key: " + e.getMessage());
        reloadFailed = true;
      }
    }
    return apiKey;
  }

  synchronized ManagedChannelBuilder<?> channel(Endpoint endpoint) {
    if (!endpoint.isTls()) {
      return channel(endpoint, InsecureChannelCredentials.create());
    }
    try {
      tls = readTlsFiles();
    } catch (MeridianException e) {
      Errors.LOG.log(Level.WARNING, "still using the previous TLS files: " + e.getMessage());
    }
    return channel(endpoint, tls);
  }

  private static ManagedChannelBuilder<?> channel(Endpoint endpoint, ChannelCredentials security) {
    return NettyChannelBuilder.forTarget("dns:///" + endpoint.host().replace("[", "%5B").replace("]", "%5D") + ":" + endpoint.port(), security)
        .flowControlWindow(WINDOW_BYTES).disableServiceConfigLookUp();
  }

  private String readKeyFile() {
    String file = settings.get("api_key_file");
    if (file == null) {
      return null;
    }
    if (API_KEY.matcher(file).find()) {
      throw Errors.settings("expected the path of an API key file but got a key; use apiKey or MERIDIAN_API_KEY instead");
    }
    String key = validate(ConfigFiles.read(Path.of(file)), " in " + file);
    ConfigFiles.checkPrivate(Path.of(file), false);
    return key;
  }

  private static String validate(String key, String location) {
    if (!API_KEY.matcher(key.strip()).matches()) {
      throw Errors.settings("invalid API key" + location + ": expected mk_<16 hex digits>_<64 hex digits>, from `meridian api-key create`");
    }
    return key.strip();
  }

  private ChannelCredentials readTlsFiles() {
    TlsChannelCredentials.Builder builder = TlsChannelCredentials.newBuilder();
    try {
      if (settings.containsKey("tls_ca")) {
        builder.trustManager(pemFile(settings.get("tls_ca"), "CERTIFICATE"));
      }
      if (settings.containsKey("tls_cert")) {
        File key = pemFile(settings.getOrDefault("tls_key", settings.get("tls_cert")), "PRIVATE KEY");
        ConfigFiles.checkPrivate(key.toPath(), true);
        builder.keyManager(pemFile(settings.get("tls_cert"), "CERTIFICATE"), key);
      }
    } catch (IOException e) {
      throw Errors.settings("cannot read a TLS file: " + e.getMessage());
    }
    return builder.build();
  }

  private static File pemFile(String path, String label) {
    if (!ConfigFiles.read(Path.of(path)).contains("-----END " + label + "-----")) {
      throw Errors.settings(path + " has no PEM block \"" + label + "\""
          + (label.equals("CERTIFICATE") ? "" : "; convert the key with `openssl pkcs8 -topk8 -nocrypt`"));
    }
    return new File(path);
  }
}

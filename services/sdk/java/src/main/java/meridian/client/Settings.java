package meridian.client;

import java.nio.file.Path;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.stream.Stream;

/**
 * The result of merging a builder's settings, the environment, a context and a cluster file, with the CLI's precedence. Each source is a
 * map with the keys of contexts.toml. Credentials from a context or a cluster file are used only for that cluster.
 *
 * @param endpoints the nodes in order of preference, each with its region if that is known, or else an empty string
 */
record Settings(Map<Endpoint, String> endpoints, String tenant, String zone, Map<String, String> credentials) {
  /** Marks that the builder has a token source. No variable or file sets it. */
  static final String TOKEN_SOURCE = "token_source";
  private static final List<String> IDENTITY = List.of("tls_cert", "tls_key", "api_key", "api_key_file", TOKEN_SOURCE);
  private static final List<String> TARGET = List.of("cluster", "endpoints", "context");

  static Settings resolve(Map<String, String> explicit, Map<String, String> variables) {
    Map<String, String> environment = new HashMap<>();
    Stream.of(IDENTITY, TARGET, List.of("tls_ca")).flatMap(List::stream).filter(key -> !key.equals(TOKEN_SOURCE)).forEach(key -> {
      String value = variables.getOrDefault(variable(key), "");
      environment.compute(key, (name, old) -> value.isEmpty() ? null : value);
    });
    if (explicit.containsKey("cluster") && explicit.containsKey("endpoints")) {
      throw Errors.settings("clusterFile and endpoints are both set; set only one of them");
    }
    boolean isExplicit = TARGET.stream().anyMatch(explicit::containsKey);
    List<String> conflicting = TARGET.stream().filter(environment::containsKey).map(Settings::variable).toList();
    if (!isExplicit && conflicting.size() > 1) {
      throw Errors.settings(String.join(" and ", conflicting) + " are set; unset all but one, or specify the cluster in Client.builder()");
    }
    Map<String, String> source = isExplicit ? explicit : environment;
    boolean hasAddress = source.containsKey("cluster") || source.containsKey("endpoints");
    Map<String, String> context = hasAddress && !source.containsKey("context") ? Map.of() : context(source.get("context"), variables);
    Map<String, String> target = hasAddress ? source : context;
    String region = explicit.getOrDefault("region", hasAddress ? null : context.get("region"));
    ConfigFiles.ClusterFile file;
    if (target.containsKey("cluster")) {
      file = ConfigFiles.ClusterFile.of(Path.of(target.get("cluster")));
    } else if (!target.containsKey("endpoints")) {
      throw Errors.settings("no cluster specified; call Client.builder().endpoints, set MERIDIAN_ENDPOINT or MERIDIAN_CLUSTER, "
          + "or create a context with `meridian context create`");
    } else if (region != null) {
      throw Errors.settings("a region can be selected only from a cluster.json; list only that region's endpoints instead");
    } else {
      file = new ConfigFiles.ClusterFile(Map.of("", List.of(target.get("endpoints").split(","))), Map.of());
    }
    Map<String, String> saved = merge(context, file.credentialFiles());
    Map<String, String> credentials = merge(explicit, isExplicit ? merge(saved, environment) : merge(environment, saved));
    Map<Endpoint, String> endpoints = new LinkedHashMap<>();
    file.endpointsByRegion().forEach((name, urls) -> urls.stream().filter(url -> region == null || region.equals(name))
        .forEach(url -> endpoints.put(Endpoint.parse(url, requiresTls(credentials)), name)));
    if (endpoints.isEmpty()) {
      throw Errors.settings("found no endpoints" + (region == null ? "" : " in region " + region + "; the cluster's regions are "
          + file.endpointsByRegion().keySet()));
    }
    for (Endpoint endpoint : endpoints.keySet()) {
      if (!endpoint.isTls() && requiresTls(explicit) && !target.containsKey("cluster")) {
        throw Errors.settings("caFile and clientCertificate require TLS, but endpoint " + endpoint + " is plaintext; use https://");
      }
      boolean hasKey = Stream.of("api_key", "api_key_file", TOKEN_SOURCE).anyMatch(credentials::containsKey);
      if (!endpoint.isTls() && hasKey && !endpoint.isLoopback() && variables.getOrDefault("MERIDIAN_ALLOW_PLAIN_KEY", "").isEmpty()) {
        throw Errors.settings("the API key or access token would be sent unencrypted to " + endpoint
            + "; use https://, or set MERIDIAN_ALLOW_PLAIN_KEY=1 on a trusted network");
      }
    }
    String zone = explicit.getOrDefault("zone", variables.getOrDefault("MERIDIAN_ZONE", ""));
    return new Settings(endpoints, explicit.getOrDefault("tenant", context.getOrDefault("tenant", "")), zone, credentials);
  }

  private static String variable(String key) {
    return key.equals("endpoints") ? "MERIDIAN_ENDPOINT" : "MERIDIAN_" + key.toUpperCase(Locale.ROOT);
  }

  private static boolean requiresTls(Map<String, String> credentials) {
    return credentials.containsKey("tls_ca") || credentials.containsKey("tls_cert");
  }

  /** Returns the named context, or the current one if the name is null. */
  private static Map<String, String> context(String name, Map<String, String> variables) {
    Path directory = Path.of(variables.getOrDefault("XDG_CONFIG_HOME", ""));
    if (!directory.isAbsolute()) {
      directory = Path.of(variables.getOrDefault("HOME", System.getProperty("user.home")), ".config");
    }
    Map<String, Map<String, String>> contexts = ConfigFiles.readContexts(directory.resolve("meridian/contexts.toml"));
    String current = contexts.remove("").get("current");
    String chosen = name == null ? current : name;
    if (chosen != null && !contexts.containsKey(chosen)) {
      throw Errors.settings("context " + chosen + " does not exist; the available contexts are " + contexts.keySet());
    }
    return chosen == null ? Map.of() : contexts.get(chosen);
  }

  /** Takes the whole identity from one source, so that one principal's certificate is never combined with another's API key. */
  private static Map<String, String> merge(Map<String, String> preferred, Map<String, String> fallback) {
    Map<String, String> merged = new HashMap<>(IDENTITY.stream().anyMatch(preferred::containsKey) ? preferred : fallback);
    merged.keySet().retainAll(IDENTITY);
    merged.compute("tls_ca", (key, old) -> preferred.getOrDefault(key, fallback.get(key)));
    return merged;
  }
}

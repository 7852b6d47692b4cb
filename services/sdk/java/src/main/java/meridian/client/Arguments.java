package meridian.client;

import java.time.Duration;
import java.util.Objects;

/** Validates the arguments of builders. */
final class Arguments {
  private Arguments() {}

  static <T extends Comparable<T>> T between(String name, T value, T min, T max) {
    if (Objects.requireNonNull(value, name).compareTo(min) < 0 || value.compareTo(max) > 0) {
      throw new IllegalArgumentException("invalid " + name + " " + value + ": must be between " + min + " and " + max);
    }
    return value;
  }

  static Duration timeout(String name, Duration value) {
    return between(name, value, Duration.ofMillis(1), Duration.ofDays(3650));
  }
}

package meridian.client;

import java.util.Arrays;
import java.util.List;
import java.util.Objects;

/**
 * An event header. Headers keep their order, and names can repeat.
 *
 * @param name the name, which is stored as UTF-8
 * @param value the value, or null
 */
public record Header(String name, byte[] value) {
  /** Checks that the header has a name. */
  public Header {
    Objects.requireNonNull(name, "the header's name is null");
  }

  static List<Header> listOf(List<meridian.v1.Header> rows) {
    return rows.stream().map(row -> new Header(row.getKey(), row.hasValue() ? row.getValue().toByteArray() : null)).toList();
  }

  /** Returns the value decoded as UTF-8, or null. */
  public String text() {
    return Event.decode(value);
  }

  @Override
  public boolean equals(Object other) {
    return other instanceof Header header && name.equals(header.name) && Arrays.equals(value, header.value);
  }

  @Override
  public int hashCode() {
    return 31 * name.hashCode() + Arrays.hashCode(value);
  }

  @Override
  public String toString() {
    return name + "=" + text();
  }
}

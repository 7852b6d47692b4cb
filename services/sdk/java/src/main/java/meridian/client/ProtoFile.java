package meridian.client;

import java.util.ArrayDeque;
import java.util.Deque;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import java.util.stream.Stream;

/** Finds the messages in the text of a .proto file. */
final class ProtoFile {
  private static final Pattern COMMENT_OR_STRING = Pattern.compile("//.*|/\\*[\\s\\S]*?\\*/|\"(?:[^\"\\\\]++|\\\\.)*+\"|'(?:[^'\\\\]++|\\\\.)*+'");
  private static final Pattern TOKEN = Pattern.compile("(?:\\b(?:message|group)\\s+(\\w+)[^{;]*)?\\{|}|\\bmap\\s*<");

  /** The file or a message. {@code nested} counts the messages that it has declared so far. */
  private record Scope(String name, List<Integer> indexes, AtomicInteger nested) {}

  private ProtoFile() {}

  /** Returns the indexes of each message in Confluent's wire format, by a name such as {@code .Outer.Inner}. */
  static Map<String, List<Integer>> messages(String text) {
    Map<String, List<Integer>> messages = new HashMap<>();
    Deque<Scope> enclosing = new ArrayDeque<>();
    Scope scope = new Scope("", List.of(), new AtomicInteger());
    for (Matcher token = TOKEN.matcher(COMMENT_OR_STRING.matcher(text).replaceAll(" ")); token.find(); ) {
      if (token.group().equals("}")) {
        scope = enclosing.isEmpty() ? scope : enclosing.pop();
      } else if (token.group().endsWith("<")) {
        // A map field declares a nested message for its entries.
        scope.nested().incrementAndGet();
      } else {
        enclosing.push(scope);
      }
      if (token.group(1) != null) {
        List<Integer> indexes = Stream.concat(scope.indexes().stream(), Stream.of(scope.nested().getAndIncrement())).toList();
        scope = new Scope(scope.name() + "." + token.group(1), indexes, new AtomicInteger());
        messages.put(scope.name(), indexes);
      }
    }
    return messages;
  }
}

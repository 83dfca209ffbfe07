package ferrite;

import java.util.*;
import java.util.stream.IntStream;
import org.tikv.kvproto.Kvrpcpb.KvPair;
import org.tikv.shade.com.google.protobuf.ByteString;

/** Keys and values for tests. Pairs are compared as lists of `key=value`, so that order and repetition count. */
final class Pairs {
  static ByteString b(String text) {
    return ByteString.copyFromUtf8(text);
  }

  static List<byte[]> bytes(String... texts) {
    return Arrays.stream(texts).map(it -> b(it).toByteArray()).toList();
  }

  /** Returns `prefix` followed by each five-digit number in [from, to). Each key's value is its number. */
  static Map<ByteString, ByteString> numbered(String prefix, int from, int to) {
    var pairs = new LinkedHashMap<ByteString, ByteString>();
    IntStream.range(from, to).forEach(i -> pairs.put(b(prefix + Integer.toString(100_000 + i).substring(1)), b("" + i)));
    return pairs;
  }

  /** The client sorts the list of keys in place, so the list must be mutable. */
  static List<ByteString> keys(Map<ByteString, ByteString> pairs) {
    return new ArrayList<>(pairs.keySet());
  }

  static List<String> text(Map<ByteString, ByteString> pairs) {
    return pairs.entrySet().stream().map(it -> it.getKey().toStringUtf8() + "=" + it.getValue().toStringUtf8()).toList();
  }

  static List<String> text(Iterator<KvPair> pairs) {
    var lines = new ArrayList<String>();
    pairs.forEachRemaining(it -> lines.add(it.getKey().toStringUtf8() + "=" + it.getValue().toStringUtf8()));
    return lines;
  }

  static List<String> text(List<KvPair> pairs) {
    return text(pairs.iterator());
  }

  static List<String> sorted(List<KvPair> pairs) {
    return text(pairs).stream().sorted().toList();
  }
}

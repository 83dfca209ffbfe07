import io.ferrite.client.Database;
import io.ferrite.client.Options;
import io.ferrite.client.Pair;
import java.time.Duration;

/** A minimal program: {@code java -cp ferrite-client.jar first.java [ENDPOINTS]}. */
public final class first {
    public static void main(String[] args) throws Exception {
        String endpoints = args.length > 0 ? args[0] : "127.0.0.1:2379";
        try (Database db = Database.open(endpoints, Options.none().deadline(Duration.ofSeconds(10)))) {
            db.put("greeting", "hello");
            System.out.println(db.getText("greeting"));
            for (Pair pair : db.scan("greet").toList()) {
                System.out.println(pair.keyText() + " " + pair.text());
            }
        }
    }
}

import io.ferrite.client.Check;
import io.ferrite.client.Database;
import io.ferrite.client.FerriteException;
import io.ferrite.client.Mutation;
import java.time.Duration;
import java.util.List;
import java.util.Scanner;
import java.util.stream.Collectors;

/**
 * A booking service that never oversells: {@code java -cp ferrite-client.jar Booking.java [ENDPOINT]}. ../README.md describes its
 * requests.
 */
public record Booking(Database db) {
    String create(String show, int seats) throws FerriteException {
        var key = List.of("show", show);
        var applied = db.tryApply(List.of(Check.absent(key)), List.of(Mutation.put(key, Integer.toString(seats))));
        return applied.isCommitted() ? "created" : "exists";
    }

    String hold(String show, String customer, int seconds) throws FerriteException {
        var seat = List.of("seat", show, customer);
        // If another worker takes a seat before the commit, run() calls this function again.
        return db.run(txn -> {
            String seats = txn.getText(List.of("show", show));
            if (seats == null) {
                return "no such show";
            }
            String state = txn.getText(seat);
            if (state != null) {
                return state;
            }
            if (txn.scan(List.of("seat", show)).toList().size() >= Integer.parseInt(seats)) {
                return "sold out";
            }
            txn.put(seat, "held", Duration.ofSeconds(seconds));
            return "held";
        });
    }

    String confirm(String show, String customer) throws FerriteException {
        var seat = List.of("seat", show, customer);
        // An expired hold is absent, and a put without a TTL is permanent.
        var applied = db.tryApply(List.of(Check.exists(seat)), List.of(Mutation.put(seat, "booked")));
        return applied.isCommitted() ? "booked" : "no hold";
    }

    String list(String show) throws FerriteException {
        var seats = db.scan(List.of("seat", show)).toList();
        return seats.stream().map(seat -> seat.keyTuple().get(2) + "=" + seat.text()).collect(Collectors.joining(" "));
    }

    String serve(String[] words) throws FerriteException {
        String last = words[words.length - 1];
        int count = last.matches("\\d{1,9}") ? Integer.parseInt(last) : 0;
        return switch (words[0]) {
            case "create" -> words.length == 3 && count > 0 ? create(words[1], count) : "bad request";
            case "hold" -> words.length == 4 && count > 0 ? hold(words[1], words[2], count) : "bad request";
            case "confirm" -> words.length == 3 ? confirm(words[1], words[2]) : "bad request";
            case "list" -> words.length == 2 ? list(words[1]) : "bad request";
            default -> "bad request";
        };
    }

    public static void main(String[] args) throws FerriteException {
        try (Database db = args.length > 0 ? Database.open(args[0]) : Database.open(); var input = new Scanner(System.in)) {
            var service = new Booking(db);
            while (input.hasNextLine()) {
                System.out.println(service.serve(input.nextLine().strip().split(" +")));
            }
        }
    }
}

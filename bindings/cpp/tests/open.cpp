// The conformance runner of ferrite::open(). With the argument `tuples`, it is the program of tests/tuples/compare.py.
#include "runner.hpp"

#include <bit>

using namespace runner;

namespace {

struct function_error {};

std::string key_of(const line& line) {
    std::string key = unhex(get(line, "key"));
    return line.contains("tuple") ? ferrite::bytes_view(ferrite::unpack(key).value()).str() : key;
}

ferrite::key_range range_of(const line& line) {
    std::string prefix = unhex(get(line, "prefix"));
    if (line.contains("tuple")) return ferrite::unpack(prefix).value();
    if (line.contains("prefix")) return prefix;
    return {unhex(get(line, "start")), unhex(get(line, "end"))};
}

ferrite::expiry expiry_of(const std::string& verb, const line& line) {
    if (verb == "put_keeping_ttl") return ferrite::keep_ttl;
    if (line.contains("ttl_ms")) return *arguments(line).ttl;
    if (!line.contains("expires_at")) return {};
    if (line.contains("exact")) return time_ms_of(get(line, "expires_at"));
    return time_of(get(line, "expires_at"));
}

std::uint64_t number_of(const line& line, const std::string& name) { return line.contains(name) ? std::stoull(get(line, name)) : 0; }

template <class T>
bool keep(const std::string& id, const line& line, T made) {
    return say(id + " ok" + keeping<T>(get(line, "as"))(made)), true;
}

bool read(const auto& from, const std::string& id, const std::string& verb, const line& line) {
    if (verb == "get") return answer(id, from.get(key_of(line))), true;
    if (verb == "expiry") return answer(id, from.get_entry(key_of(line))), true;
    if (verb == "get_entry") {
        return answer(id, from.get_entry(key_of(line)), +[](std::optional<ferrite::entry> entry) { return text_of(entry); }), true;
    }
    if (verb == "scan") {
        ferrite::scan_options options{number_of(line, "limit"), get(line, "reverse") == "true", get(line, "keys_only") == "true"};
        return answer_scan(id, from.scan(range_of(line), options), 0), true;
    }
    if (verb != "batch_get") return false;
    arguments with(line);
    auto values = from.get_many(with.keys).get();
    if (!values) return say(id + text_of(values.error())), true;
    std::map<std::string, std::string> found;
    for (std::size_t at = 0; at < with.keys.size(); at++) {
        if (values->at(at)) found[with.key_bytes[at]] = *values->at(at);
    }
    std::string text;
    for (const auto& [key, value] : found) add(text, ferrite::pair_view{key, value});
    return say(id + " ok pairs=" + text), true;
}

bool read_or_write(auto& on, const std::string& id, const std::string& verb, const line& line) {
    if (verb.starts_with("put")) return answer(id, on.put(key_of(line), unhex(get(line, "value")), expiry_of(verb, line))), true;
    if (verb == "delete") return answer(id, on.remove(key_of(line))), true;
    return read(on, id, verb, line);
}

ferrite::task<std::string> increment(const ferrite::database& db, ferrite::txn& txn, const line& line, std::uint64_t calls) {
    std::string key = key_of(line);
    auto found = (co_await txn.get_for_update(key)).value();
    std::string value = std::to_string(1 + std::stoll(found.value_or("0")));
    if (calls <= number_of(line, "conflicts")) {
        auto conflict = db.apply({}, {ferrite::mutation::add(key, 100)});
        (co_await conflict).value();
    }
    (co_await txn.put(key, value)).value();
    if (get(line, "then") == "fail") throw function_error();
    co_return value;
}

detached answer_run(std::string id, std::shared_ptr<ferrite::database> db, line line) {
    begun();
    std::string text;
    std::uint64_t calls = 0;
    try {
        auto running = db->run([&](ferrite::txn& txn) { return increment(*db, txn, line, ++calls); }, get(line, "options"));
        ferrite::result<std::string> result = co_await running;
        text = result ? " ok" + text_of(calls) + " value=" + hex(*result) : text_of(result.error());
    } catch (const function_error&) {
        text = " ok" + text_of(calls);
    }
    ended(id, text);
}

bool on_database(std::shared_ptr<ferrite::database> db, const std::string& id, const std::string& verb, const line& line) {
    arguments with(line);
    std::string name = get(line, "as"), options = get(line, "options");
    if (verb == "close") return db->close(), say(id + " ok"), true;
    if (verb == "with_deadline") return keep(id, line, db->with_deadline(with.deadline));
    if (verb == "timestamp") return answer(id, db->timestamp()), true;
    if (verb == "apply") return answer(id, start_apply(*db, line)), true;
    if (verb == "run") return answer_run(id, db, line), true;
    if (verb == "begin") return answer(id, db->begin(options), keeping<ferrite::txn>(name)), true;
    if (verb == "outcome") return answer(id, db->outcome(get(line, "token"))), true;
    if (verb == "holder") return answer(id, db->holder(with.key)), true;
    if (verb == "lock") return answer(id, db->lock(with.key, options, with.value), keeping<ferrite::lease>(name)), true;
    if (verb == "watch") {
        auto watch = get(line, "match") == "key" ? db->watch_key(with.key, options) : db->watch(range_of(line), options);
        return answer(id, std::move(watch), keeping<ferrite::watch>(name)), true;
    }
    if (verb == "snapshot" && with.ts == UINT64_MAX) return store(name, db), say(id + " ok"), true;
    if (verb == "snapshot") return keep(id, line, db->snapshot(with.ts));
    if (verb == "stale_snapshot") return keep(id, line, db->stale_snapshot(range_of(line)));
    return read_or_write(*db, id, verb, line);
}

bool on_transaction(ferrite::txn& txn, const std::string& id, const std::string& verb, const line& line) {
    if (verb == "get_for_update") return answer(id, txn.get_for_update(key_of(line))), true;
    if (verb == "delete_range") return answer(id, txn.remove_range(range_of(line))), true;
    if (verb == "guard") return answer(id, txn.guard(*lease_of(line))), true;
    if (verb == "savepoint") return answer(id, txn.savepoint()), true;
    if (verb == "rollback_to") return answer(id, txn.rollback_to(number_of(line, "savepoint"))), true;
    if (verb == "commit") return answer(id, txn.commit()), true;
    if (verb == "rollback") return answer(id, txn.rollback()), true;
    if (verb != "batch_put") return read_or_write(txn, id, verb, line);
    for (arguments with(line); ferrite::pair_view pair : with.pairs) txn.put(pair.key, pair.value).get().value();
    return say(id + " ok"), true;
}

bool operate(const std::string& id, const std::string& operation, const line& line) {
    std::string verb = operation.substr(operation.find('.') + 1);
    if (verb == "connect") {
        auto db = ferrite::open(get(line, "endpoints"), get(line, "options"));
        return answer(id, std::move(db), keeping<ferrite::database>(get(line, "as"))), true;
    }
    handle on = find(get(line, "on"));
    if (auto* db = std::get_if<std::shared_ptr<ferrite::database>>(&on)) return on_database(*db, id, verb, line);
    if (auto* txn = std::get_if<std::shared_ptr<ferrite::txn>>(&on)) return on_transaction(**txn, id, verb, line);
    auto view = std::get<std::shared_ptr<ferrite::view>>(on);
    if (verb != "stale_time") return read(*view, id, verb, line);
    auto text = +[](std::optional<ferrite::time_ms> time) { return text_of(ferrite::detail::unix_millis(time)); };
    return answer(id, view->stale_time(), text), true;
}

// Returns the description of an element that compare.py expects.
struct describe {
    static std::string tagged(std::string tag, std::span<const std::byte> bytes) { return tag.append(hex(ferrite::bytes_view(bytes))); }
    static std::string number(const char* tag, std::uint64_t bits, int width) {
        char text[32];
        std::snprintf(text, sizeof text, "%s%0*llx", tag, width, static_cast<unsigned long long>(bits));
        return text;
    }

    std::string operator()(std::nullptr_t) const { return "null"; }
    std::string operator()(bool is_true) const { return is_true ? "true" : "false"; }
    std::string operator()(const std::vector<std::byte>& bytes) const { return tagged("b", bytes); }
    std::string operator()(const std::string& text) const { return tagged("s", ferrite::bytes_view(text).bytes()); }
    std::string operator()(const ferrite::uuid& id) const { return tagged("u", id); }
    std::string operator()(float real) const { return number("f", std::bit_cast<std::uint32_t>(real), 8); }
    std::string operator()(double real) const { return number("d", std::bit_cast<std::uint64_t>(real), 16); }
    std::string operator()(std::int64_t integer) const {
        return integer < 0 ? number("i-", -static_cast<std::uint64_t>(integer), 1) : number("i", integer, 1);
    }
    std::string operator()(const ferrite::big_integer& big) const {
        std::string digits = tagged("", big.magnitude);
        return std::string(big.is_negative ? "i-" : "i").append(digits, digits.find_first_not_of('0'));
    }
    std::string operator()(const ferrite::tuple& tuple) const {
        std::string text = "(";
        for (std::size_t at = 0; at < tuple.size(); at++) text.append(at == 0 ? "" : ",").append(std::visit(*this, tuple.at(at)));
        return text + ")";
    }
};

std::string repack(const std::string& key) {
    std::optional<ferrite::tuple> unpacked = ferrite::unpack(key);
    if (!unpacked) return "invalid";
    std::vector<ferrite::element> elements;
    while (elements.size() < unpacked->size()) elements.push_back(unpacked->at(elements.size()));
    ferrite::tuple packed = ferrite::pack_list(elements);
    ferrite::key_range range = packed;
    return describe()(packed) + " " + hex(ferrite::bytes_view(packed)) + " " + hex(range.start) + " " + hex(range.end);
}

}  // namespace

int main(int count, char* words[]) {
    if (count > 1 && std::string_view(words[1]) == "tuples") {
        for (std::string key; std::getline(std::cin, key);) say(repack(unhex(key)));
    } else {
        serve(operate);
    }
}

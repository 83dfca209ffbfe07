// The conformance runner. With the argument `tuples`, it is the program of tests/tuples/compare.py.
#include "runner.hpp"

#include <bit>

using namespace runner;

namespace {

// `for (auto pair : client.batch_get(keys).get().value())` must not refer to a destroyed result.
using fleeting = ferrite::result<ferrite::pairs>;
static_assert(std::is_same_v<decltype(std::declval<fleeting>().value()), ferrite::pairs>);
static_assert(std::is_same_v<decltype(*std::declval<fleeting>()), ferrite::pairs>);
static_assert(std::is_same_v<decltype(std::declval<fleeting>().error()), ferrite::error>);

// A negative TTL must not disable expiry.
static_assert(ferrite::detail::life(std::chrono::seconds(-1)) == 1 && ferrite::detail::life({}) == 0);

// Blocks while it reads a scan in two loops. The first one stops after `leave` pairs.
std::string left(ferrite::scan scan, std::size_t leave) {
    std::string text;
    std::size_t count = 0;
    auto take = [&](ferrite::pair_view pair) {
        add(text, pair);
        return ++count != leave;
    };
    for (int loop = 0; loop < 2; loop++) {
        if (auto read = scan.for_each(take); !read) {
            return text_of(read.error());
        }
    }
    return " ok pairs=" + text;
}

std::string all_entries(ferrite::entry_scan scan) {
    std::vector<ferrite::entry> entries;
    auto read = scan.for_each([&](const ferrite::entry& entry) { return entries.push_back(entry), true; });
    return read ? " ok" + text_of(entries) : text_of(read.error());
}

// A coroutine that is destroyed while it waits must not be resumed.
struct destroyed {
    struct promise_type {
        destroyed get_return_object() { return {std::coroutine_handle<promise_type>::from_promise(*this)}; }
        std::suspend_never initial_suspend() noexcept { return {}; }
        std::suspend_always final_suspend() noexcept { return {}; }
        void return_void() {}
        void unhandled_exception() { std::terminate(); }
        void* operator new(std::size_t size) { return ::operator new(size); }
        // The frame is not freed. It starts with the pointer to its resume function, which is replaced with one that aborts.
        void operator delete(void* frame) { *static_cast<void (**)(void*)>(frame) = [](void*) { std::abort(); }; }
    };
    std::coroutine_handle<> coroutine;

    static void check() {
        // Nothing can listen on port 0, so the call continues until it is cancelled.
        ferrite_call* pending = nullptr;
        auto start = [&](ferrite_done done, void* state, ferrite_call** call) {
            ferrite_open("127.0.0.1:0", "deadline=600s", done, state, call);
            pending = *call;
        };
        auto call = ferrite::call<ferrite::done>::begin(ferrite::detail::nothing, start);
        auto wait = [](ferrite::call<ferrite::done> call) -> destroyed { (void)co_await call; };
        wait(std::move(call)).coroutine.destroy();
        ferrite_call_cancel(pending);
    }
};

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
    return time_ms_of(get(line, "expires_at"));
}

std::uint64_t number_of(const line& line, const std::string& name) { return line.contains(name) ? std::stoull(get(line, name)) : 0; }

ferrite::scan_options scan_options_of(const line& line) {
    std::optional<std::uint64_t> limit = line.contains("limit") ? std::optional(number_of(line, "limit")) : std::nullopt;
    return {limit, get(line, "reverse") == "true", get(line, "keys_only") == "true"};
}

bool answer_pairs(const std::string& id, const line& line, ferrite::scan scan) {
    if (line.contains("leave")) return say(id + left(std::move(scan), number_of(line, "leave"))), true;
    return answer_scan(id, std::move(scan), number_of(line, "stop")), true;
}

// Responds with the pairs of the keys that have a value.
detached answer_values(std::string id, line line, ferrite::task<ferrite::result<std::vector<std::optional<std::string>>>> read) {
    begun();
    auto values = co_await read;
    std::vector<std::string> keys = arguments(line).key_bytes;
    std::map<std::string, std::string> found;
    for (std::size_t at = 0; values && at < keys.size(); at++) {
        if (values->at(at)) found[keys[at]] = *values->at(at);
    }
    std::string text;
    for (const auto& [key, value] : found) add(text, ferrite::pair_view{key, value});
    ended(id, values ? " ok pairs=" + text : text_of(values.error()));
}

template <class T>
bool keep(const std::string& id, const line& line, T made) {
    return say(id + " ok" + keeping<T>(get(line, "as"))(made)), true;
}

bool read(const auto& from, const std::string& id, const std::string& verb, const line& line) {
    if (verb == "get") return answer(id, from.get(key_of(line))), true;
    if (verb == "get_entry") return answer(id, from.get_entry(key_of(line))), true;
    if (verb == "expiry") {
        auto text = +[](std::optional<ferrite::entry> entry) { return " number=" + millis(entry.value().expires_at); };
        return answer(id, from.get_entry(key_of(line)), text), true;
    }
    if (verb == "scan") return answer_pairs(id, line, from.scan(range_of(line), scan_options_of(line)));
    return verb == "batch_get" && (answer_values(id, line, from.get_many(arguments(line).keys)), true);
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
    if (get(line, "then") == "commit") (co_await txn.commit()).value();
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
    if (verb == "metrics") return say(id + " ok value=" + hex(db->metrics())), true;
    if (verb == "apply") return answer(id, db->apply(checks_of(line), mutations_of(line))), true;
    if (verb == "try_apply") return answer(id, db->try_apply(checks_of(line), mutations_of(line))), true;
    if (verb == "run" && get(line, "then") == "run") {
        // Only a blocking run knows which thread its function uses.
        auto nested = db->run([&](ferrite::txn&) { return db->run([](ferrite::txn&) {}); });
        return say(id + (nested ? " ok" : text_of(nested.error()))), true;
    }
    if (verb == "run") return answer_run(id, db, line), true;
    if (verb == "begin") return answer(id, db->begin(options), keeping<ferrite::txn>(name)), true;
    if (verb == "outcome") return answer(id, db->outcome(get(line, "token"))), true;
    if (verb == "holder") return answer(id, db->holder(with.key)), true;
    if (verb == "lock") return answer(id, db->lock(with.key, options, with.value), keeping<ferrite::lease>(name)), true;
    if (verb == "watch") {
        auto watch = get(line, "match") == "key" ? db->watch_key(with.start, options) : db->watch(range_of(line), options);
        return answer(id, std::move(watch), keeping<ferrite::watch>(name)), true;
    }
    if (verb == "snapshot") {
        using enum ferrite::read_from;
        std::string from = get(line, "read_from");
        return keep(id, line, db->snapshot(with.ts, from.empty() ? leader : from == "replica" ? replica : stale));
    }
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
    arguments with(line);
    if (verb == "batch_get_for_update") return answer_values(id, line, txn.get_many_for_update(with.keys)), true;
    if (verb == "batch_put") return answer(id, txn.put_many(with.pairs)), true;
    if (verb == "insert") return answer(id, txn.insert(with.key, with.value)), true;
    if (verb == "lock_keys") return answer(id, txn.lock_keys(with.keys)), true;
    if (verb == "start_ts") return answer(id, txn.start_ts()), true;
    return read_or_write(txn, id, verb, line);
}

bool on_raw(ferrite::raw_client& client, const std::string& id, const std::string& verb, const line& line) {
    arguments with(line);
    if (verb == "get") return answer(id, client.get(with.key)), true;
    if (verb == "put") return answer(id, client.put(with.key, with.value, with.ttl)), true;
    if (verb == "delete") return answer(id, client.remove(with.key)), true;
    if (verb == "batch_get") return answer(id, client.batch_get(with.keys)), true;
    if (verb == "batch_put") return answer(id, client.batch_put(with.pairs, with.ttl)), true;
    if (verb == "batch_delete") return answer(id, client.batch_remove(with.keys)), true;
    if (verb == "delete_range") return answer(id, client.remove_range(with.start, with.end)), true;
    if (verb == "checksum") return answer(id, client.checksum(with.start, with.end)), true;
    if (verb == "ttl") return answer(id, client.ttl(with.key)), true;
    if (verb == "metrics") return say(id + " ok value=" + hex(client.metrics())), true;
    if (verb == "close") return client.close(), say(id + " ok"), true;
    if (verb == "with_deadline") return keep(id, line, client.with_deadline(with.deadline));
    if (verb == "with_replica_reads") return keep(id, line, client.with_replica_reads());
    if (verb == "compare_and_swap") {
        using maybe = std::optional<ferrite::bytes_view>;
        maybe expected = with.has_expected ? maybe(with.expected) : maybe(), wanted = with.has_wanted ? maybe(with.wanted) : maybe();
        return answer(id, client.compare_and_swap(with.key, expected, wanted)), true;
    }
    if (verb == "scan") {
        auto [limit, reverse, keys_only] = scan_options_of(line);
        if (line.contains("prefix")) return answer_pairs(id, line, client.scan_prefix(unhex(get(line, "prefix")), scan_options_of(line)));
        return answer_pairs(id, line, client.scan({with.start, with.end, limit, reverse, keys_only}));
    }
    if (verb != "watch") return false;
    std::string match = get(line, "match"), options = get(line, "options");
    auto watch = match == "key"      ? client.watch_key(with.start, options)
                 : match == "prefix" ? client.watch_prefix(with.start, options)
                                     : client.watch(with.start, with.end, options);
    return answer(id, std::move(watch), keeping<ferrite::watch>(get(line, "as"))), true;
}

bool operate(const std::string& id, const std::string& operation, const line& line) {
    std::string verb = operation.substr(operation.find('.') + 1);
    if (operation == "raw.connect") {
        auto client = ferrite::raw_client::connect(get(line, "endpoints"), get(line, "options"));
        return answer(id, std::move(client), keeping<ferrite::raw_client>(get(line, "as"))), true;
    }
    if (verb == "connect") {
        auto db = ferrite::open(get(line, "endpoints"), get(line, "options"));
        return answer(id, std::move(db), keeping<ferrite::database>(get(line, "as"))), true;
    }
    handle on = find(get(line, "on"));
    if (auto* raw = std::get_if<std::shared_ptr<ferrite::raw_client>>(&on)) return on_raw(**raw, id, verb, line);
    if (auto* db = std::get_if<std::shared_ptr<ferrite::database>>(&on)) return on_database(*db, id, verb, line);
    if (auto* txn = std::get_if<std::shared_ptr<ferrite::txn>>(&on)) return on_transaction(**txn, id, verb, line);
    auto view = std::get<std::shared_ptr<ferrite::view>>(on);
    if (verb == "batch_get_entries") return answer(id, view->get_entries(arguments(line).keys)), true;
    if (verb == "scan_entries") return say(id + all_entries(view->scan_entries(range_of(line), scan_options_of(line)))), true;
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
        destroyed::check();
        serve(operate);
    }
}

// The conformance runner. It reads operations from standard input; see bindings/conformance/src/protocol.rs.
// Each operation runs as a coroutine.
#include <ferrite/client.hpp>

#include <condition_variable>
#include <functional>
#include <iostream>
#include <map>
#include <mutex>
#include <sstream>

namespace {

using line = std::map<std::string, std::string>;
using handle = std::variant<std::shared_ptr<ferrite::raw_client>, std::shared_ptr<ferrite::txn_client>,
                            std::shared_ptr<ferrite::snapshot>, std::shared_ptr<ferrite::transaction>,
                            std::shared_ptr<ferrite::watch>, std::shared_ptr<ferrite::lease>>;

// `for (auto pair : client.batch_get(keys).get().value())` must not refer to a destroyed result.
using fleeting = ferrite::result<ferrite::pairs>;
static_assert(std::is_same_v<decltype(std::declval<fleeting>().value()), ferrite::pairs>);
static_assert(std::is_same_v<decltype(*std::declval<fleeting>()), ferrite::pairs>);
static_assert(std::is_same_v<decltype(std::declval<fleeting>().error()), ferrite::error>);

// A negative TTL must not disable expiry.
static_assert(ferrite::detail::life(std::chrono::seconds(-1)) == 1 && ferrite::detail::life({}) == 0);

std::mutex guard;
std::map<std::string, handle> handles;
std::map<std::string, std::function<void()>> cancels;
int under_way = 0;
std::condition_variable idle;

void say(const std::string& text) {
    std::lock_guard lock(guard);
    std::cout << text << std::endl;
}

std::string hex(std::string_view bytes) {
    static const char digits[] = "0123456789abcdef";
    std::string text;
    for (unsigned char byte : bytes) {
        text += digits[byte >> 4];
        text += digits[byte & 15];
    }
    return text;
}

std::string unhex(const std::string& text) {
    std::string bytes;
    for (std::size_t at = 0; at + 1 < text.size(); at += 2) {
        bytes += static_cast<char>(std::stoi(text.substr(at, 2), nullptr, 16));
    }
    return bytes;
}

std::vector<std::string> list(const std::string& text, char separator = ',') {
    std::vector<std::string> items;
    std::istringstream stream(text);
    for (std::string item; std::getline(stream, item, separator);) {
        items.push_back(item);
    }
    return items;
}

std::string get(const line& line, const std::string& name) {
    auto found = line.find(name);
    return found == line.end() ? "" : found->second;
}

// The decoded arguments of a request.
struct arguments {
    std::string key, value, start, end, expected, wanted;
    bool has_expected, has_wanted;
    std::vector<std::string> key_bytes;
    std::vector<std::pair<std::string, std::string>> pair_bytes;
    std::vector<ferrite::bytes_view> keys;
    std::vector<ferrite::pair_view> pairs;
    std::optional<std::chrono::milliseconds> ttl;
    std::chrono::milliseconds deadline{0};
    std::optional<std::uint64_t> ts;

    explicit arguments(const line& line)
        : key(unhex(get(line, "key"))), value(unhex(get(line, "value"))), start(unhex(get(line, "start"))),
          end(unhex(get(line, "end"))), expected(unhex(get(line, "expected"))), wanted(unhex(get(line, "new"))),
          has_expected(line.contains("expected")), has_wanted(line.contains("new")) {
        for (const std::string& text : list(get(line, "keys"))) {
            key_bytes.push_back(unhex(text));
        }
        for (const std::string& text : list(get(line, "pairs"))) {
            std::size_t colon = text.find(':');
            pair_bytes.emplace_back(unhex(text.substr(0, colon)), unhex(text.substr(colon + 1)));
        }
        keys.assign(key_bytes.begin(), key_bytes.end());
        for (const auto& [key, value] : pair_bytes) {
            pairs.push_back({key, value});
        }
        if (line.contains("ttl_ms")) {
            ttl = std::chrono::milliseconds(std::stoll(get(line, "ttl_ms")));
        }
        if (line.contains("deadline_ms")) {
            deadline = std::chrono::milliseconds(std::stoll(get(line, "deadline_ms")));
        }
        if (line.contains("ts")) {
            ts = std::stoull(get(line, "ts"));
        }
    }
};

std::string told(const ferrite::done&) { return ""; }
std::string told(const std::optional<ferrite::value>& value) { return value ? " value=" + hex(*value) : ""; }
std::string told(const ferrite::swapped& swap) {
    return std::string(" swapped=") + (swap.done ? "true" : "false") + told(swap.previous);
}
std::string told(const ferrite_checksum& sum) { return " number=" + std::to_string(sum.pairs); }
std::string told(std::uint64_t number) { return " number=" + std::to_string(number); }
std::string told(const std::optional<std::uint64_t>& number) { return number ? told(*number) : ""; }
std::string told(const ferrite::lifetime& lifetime) {
    if (!lifetime.left) {
        return " ttl=missing";
    }
    return " ttl=" + (*lifetime.left == ferrite::lifetime::forever ? "forever" : std::to_string(lifetime.left->count()));
}
void add(std::string& text, ferrite::pair_view pair) {
    text += (text.empty() ? "" : ",") + hex(pair.key) + ":" + hex(pair.value);
}
std::string told(const ferrite::pairs& pairs) {
    std::string text;
    for (ferrite::pair_view pair : pairs) {
        add(text, pair);
    }
    return " pairs=" + text;
}

void add(std::string& text, const ferrite::entry& entry) {
    auto expires_at = entry.expires_at.value_or(std::chrono::sys_seconds{}).time_since_epoch().count();
    add(text, ferrite::pair_view{entry.key, entry.value});
    text.append(":").append(std::to_string(entry.commit_ts)).append(":").append(std::to_string(expires_at));
}
std::string told(const std::vector<ferrite::entry>& entries) {
    std::string text;
    for (const ferrite::entry& entry : entries) {
        add(text, entry);
    }
    return " entries=" + text;
}
std::string told(const std::optional<ferrite::entry>& entry) {
    return entry ? told(std::vector<ferrite::entry>(1, *entry)) : " entries=";
}
std::string millis(std::optional<ferrite::time_ms> time) { return std::to_string(time ? time->time_since_epoch().count() : 0); }
std::string told(const std::optional<ferrite::exact_entry>& entry) { return " number=" + millis(entry.value().expires_at_ms); }
std::string told(const ferrite::applied& applied) {
    if (!applied.committed) {
        return " failed=" + std::to_string(applied.failed_check) + told(applied.current);
    }
    std::string text;
    for (std::int64_t counter : applied.counters) {
        text += text.empty() ? "" : ",";
        text += std::to_string(counter);
    }
    return told(applied.commit_ts) + " counters=" + text;
}
std::string told(const ferrite::outcome& outcome) {
    static const char* const states[] = {"", "committed", "rolled_back", "too_old"};
    return std::string(" outcome=") + states[static_cast<int>(outcome.state)] + told(outcome.commit_ts);
}

std::string told(const ferrite::change_batch& batch) {
    static const char* const kinds[] = {"put", "delete", "delete_range", "ingest"};
    std::string text;
    for (std::size_t at = 0; const ferrite::change_view& change : batch) {
        auto expires_at = change.expires_at.value_or(std::chrono::sys_seconds{}).time_since_epoch().count();
        text += std::string(text.empty() ? "" : ",") + kinds[static_cast<int>(change.kind)] + ":" + hex(change.key) + ":" +
                hex(change.end_key) + ":" + hex(change.value) + ":" + (change.old_value ? hex(*change.old_value) : "-") + ":" +
                std::to_string(change.commit_ts) + ":" + std::to_string(change.start_ts) + ":" + std::to_string(expires_at);
        text.append(":").append(millis(batch.expires_at_ms(at))).append(batch.is_expiry(at) ? ":1" : ":0");
        text.append(":").append(std::to_string(batch.value_ts(at)));
        at++;
    }
    return told(batch.checkpoint()) + " snapshot=" + (batch.is_snapshot() ? "true" : "false") + " changes=" + text;
}

std::string told(const ferrite::error& error) {
    return " error class=" + std::string(error.name()) + " retryable=" + (error.retryable ? "true" : "false") + " hint=" +
           hex(error.hint) + " message=" + hex(error.message) + (error.token ? " token=" + *error.token : "");
}

// A detached coroutine, whose result is not awaited.
struct detached {
    struct promise_type {
        detached get_return_object() { return {}; }
        std::suspend_never initial_suspend() noexcept { return {}; }
        std::suspend_never final_suspend() noexcept { return {}; }
        void return_void() {}
        void unhandled_exception() { std::terminate(); }
    };
};

// Counts an operation as in flight.
void begun() {
    std::lock_guard lock(guard);
    under_way++;
}

void ended(const std::string& id, const std::string& text) {
    {
        std::lock_guard lock(guard);
        cancels.erase(id);
    }
    say(id + text);
    std::lock_guard lock(guard);
    under_way--;
    idle.notify_all();
}

// Responds when the call completes. `keep` consumes its value, and returns the text of the response.
template <class T, class F>
detached answer(std::string id, ferrite::call<T> call, F keep) {
    begun();
    {
        std::lock_guard lock(guard);
        cancels[id] = [&call] { call.cancel(); };
    }
    ferrite::result<T> result = co_await call;
    {
        // The call lives until the coroutine ends.
        std::lock_guard lock(guard);
        cancels.erase(id);
    }
    ended(id, result ? " ok" + keep(*result) : told(result.error()));
}

template <class T>
void answer(const std::string& id, ferrite::call<T> call) {
    answer(id, std::move(call), [](const T& value) { return told(value); });
}

template <class T>
auto keeping(const std::string& name) {
    return [name](T& opened) {
        std::lock_guard lock(guard);
        handles[name] = std::make_shared<T>(std::move(opened));
        return std::string();
    };
}

detached answer_scan(std::string id, ferrite::scan scan, std::size_t stop) {
    begun();
    std::string text;
    std::size_t count = 0;
    for (;;) {
        ferrite::result<ferrite::pairs> page = co_await scan.next();
        if (!page) {
            ended(id, told(page.error()));
            co_return;
        }
        for (ferrite::pair_view pair : *page) {
            add(text, pair);
            if (++count == stop) {
                break;
            }
        }
        if (page->empty() || count == stop) {
            break;
        }
    }
    ended(id, " ok pairs=" + text);
}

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
            return told(read.error());
        }
    }
    return " ok pairs=" + text;
}

std::string all_entries(ferrite::entry_scan scan) {
    std::vector<ferrite::entry> entries;
    auto read = scan.for_each([&](const ferrite::entry& entry) { return entries.push_back(entry), true; });
    return read ? " ok" + told(entries) : told(read.error());
}

std::chrono::sys_seconds time_of(const std::string& text) {
    return std::chrono::sys_seconds(std::chrono::seconds(std::stoll(text)));
}

ferrite::time_ms time_ms_of(const std::string& text) { return ferrite::time_ms(std::chrono::milliseconds(std::stoll(text))); }

std::shared_ptr<ferrite::lease> lease_of(const line& line) {
    std::lock_guard lock(guard);
    return std::get<std::shared_ptr<ferrite::lease>>(handles.at(get(line, "lease")));
}

ferrite::check check_of(const std::vector<std::string>& fields) {
    std::string kind = fields.at(0), key = unhex(fields.at(1));
    if (kind == "exists") return ferrite::check::exists(key);
    if (kind == "absent") return ferrite::check::absent(key);
    if (kind == "value") return ferrite::check::value(key, unhex(fields.at(2)));
    if (kind == "at_least") return ferrite::check::at_least(key, std::stoll(unhex(fields.at(2))));
    if (kind == "at_most") return ferrite::check::at_most(key, std::stoll(unhex(fields.at(2))));
    return ferrite::check::commit_ts(key, std::stoull(fields.at(3)));
}

ferrite::mutation mutation_of(const std::vector<std::string>& fields) {
    std::string kind = fields.at(0), key = unhex(fields.at(1));
    std::int64_t operand = std::stoll(fields.at(3));
    ferrite::mutation mutation = kind == "put"      ? ferrite::mutation::put(key, unhex(fields.at(2)))
                                 : kind == "keep"   ? ferrite::mutation::put_keeping_ttl(key, unhex(fields.at(2)))
                                 : kind == "delete" ? ferrite::mutation::remove(key)
                                 : kind == "add"    ? ferrite::mutation::add(key, operand)
                                 : kind == "min"    ? ferrite::mutation::min(key, operand)
                                                    : ferrite::mutation::max(key, operand);
    if (fields.at(6) == "1" && fields.at(5) != "0") return std::move(mutation).until_ms(time_ms_of(fields.at(5)));
    if (fields.at(6) == "1") return std::move(mutation).with_ttl_ms(std::chrono::milliseconds(std::stoll(fields.at(4))));
    if (fields.at(4) != "0") return std::move(mutation).with_ttl(std::chrono::milliseconds(std::stoll(fields.at(4))));
    if (fields.at(5) != "0") return std::move(mutation).until(time_of(fields.at(5)));
    return mutation;
}

ferrite::call<ferrite::applied> start_apply(const ferrite::txn_client& client, const line& line) {
    std::vector<ferrite::check> checks;
    std::vector<ferrite::mutation> mutations;
    for (const std::string& text : list(get(line, "checks"))) {
        checks.push_back(check_of(list(text, ':')));
    }
    for (const std::string& text : list(get(line, "mutations"))) {
        mutations.push_back(mutation_of(list(text, ':')));
    }
    if (line.contains("lease")) {
        checks.push_back(lease_of(line)->guard());
    }
    return client.apply(checks, mutations);
}

// The state of a run, and the exception of its function.
struct run_state {
    std::shared_ptr<ferrite::txn_client> client;
    std::string key, then, options;
    std::uint64_t conflicts = 0, calls = 0;
};
struct function_error {};

ferrite::task<std::string> increment(ferrite::transaction& txn, run_state& run) {
    run.calls++;
    auto found = (co_await txn.get_for_update(run.key)).value();
    std::string value = std::to_string(1 + (found ? std::stoll(found->str()) : 0));
    if (run.calls <= run.conflicts) {
        auto conflict = run.client->apply({}, {ferrite::mutation::add(run.key, 100)});
        (co_await conflict).value();
    }
    (co_await txn.put(run.key, value)).value();
    if (run.then == "fail") {
        throw function_error();
    }
    if (run.then == "commit") {
        (co_await txn.commit()).value();
    }
    co_return value;
}

detached answer_run(std::string id, run_state run) {
    begun();
    std::string text;
    try {
        auto running = run.client->run([&run](ferrite::transaction& txn) { return increment(txn, run); }, run.options);
        ferrite::result<std::string> result = co_await running;
        text = result ? " ok" + told(run.calls) + " value=" + hex(*result) : told(result.error());
    } catch (const function_error&) {
        text = " ok" + told(run.calls);
    }
    ended(id, text);
}

// A coroutine that is destroyed while it waits must not be resumed.
struct destroyed {
    struct promise_type {
        destroyed get_return_object() { return {std::coroutine_handle<promise_type>::from_promise(*this)}; }
        std::suspend_never initial_suspend() noexcept { return {}; }
        std::suspend_always final_suspend() noexcept { return {}; }
        void return_void() {}
        void unhandled_exception() { std::terminate(); }
        // The frame is not freed. It starts with the pointer to its resume function, which is replaced with one that aborts.
        void operator delete(void* frame) { *static_cast<void (**)(void*)>(frame) = [](void*) { std::abort(); }; }
    };
    std::coroutine_handle<> coroutine;

    static void check() {
        ferrite_done end = nullptr;
        void* user = nullptr;
        auto call = ferrite::call<ferrite::done>::begin(ferrite::detail::nothing, [&](ferrite_done done, void* state, ferrite_call**) {
            end = done;
            user = state;
        });
        auto wait = [](ferrite::call<ferrite::done> call) -> destroyed { (void)co_await call; };
        wait(std::move(call)).coroutine.destroy();
        end(user, nullptr);
    }
};

bool operate(const std::string& id, const std::string& operation, const line& line) {
    arguments with(line);
    if (operation == "raw.connect") {
        answer(id, ferrite::raw_client::connect(get(line, "endpoints"), get(line, "options")),
               keeping<ferrite::raw_client>(get(line, "as")));
        return true;
    }
    if (operation == "txns.connect") {
        answer(id, ferrite::txn_client::connect(get(line, "endpoints"), get(line, "options")),
               keeping<ferrite::txn_client>(get(line, "as")));
        return true;
    }
    handle on;
    {
        std::lock_guard lock(guard);
        on = handles.at(get(line, "on"));
        if (operation == "drop") {
            handles.erase(get(line, "on"));
        }
    }
    if (operation == "drop") {
        on = handle();
        say(id + " ok");
        return true;
    }
    std::string verb = operation.substr(operation.find('.') + 1);
    if (verb == "scan") {
        ferrite::range range{with.start, with.end, 0, get(line, "reverse") == "true", get(line, "keys_only") == "true"};
        range.limit = line.contains("limit") ? std::stoull(get(line, "limit")) : 0;
        std::size_t stop = line.contains("stop") ? std::stoull(get(line, "stop")) : 0;
        std::size_t leave = line.contains("leave") ? std::stoull(get(line, "leave")) : 0;
        std::visit(
            [&](auto& on) {
                if constexpr (requires { on->scan(range); }) {
                    ferrite::scan scan = line.contains("prefix")
                                             ? on->scan_prefix(unhex(get(line, "prefix")), {range.limit, range.reverse, range.keys_only})
                                             : on->scan(range);
                    leave > 0 ? say(id + left(std::move(scan), leave)) : void(answer_scan(id, std::move(scan), stop));
                }
            },
            on);
        return true;
    }
    if (verb == "watch") {
        std::string match = get(line, "match"), options = get(line, "options");
        auto keep = [name = get(line, "as")](ferrite::watch& watch) {
            std::uint64_t start = watch.start();
            return keeping<ferrite::watch>(name)(watch) + told(start);
        };
        std::visit(
            [&](auto& on) {
                if constexpr (requires { on->watch_key(with.start); }) {
                    answer(id,
                           match == "key"      ? on->watch_key(with.start, options)
                           : match == "prefix" ? on->watch_prefix(with.start, options)
                                               : on->watch(with.start, with.end, options),
                           keep);
                }
            },
            on);
        return true;
    }
    if (auto* watch = std::get_if<std::shared_ptr<ferrite::watch>>(&on)) {
        return answer(id, (*watch)->next()), true;
    }
    if (auto* lease = std::get_if<std::shared_ptr<ferrite::lease>>(&on)) {
        if (verb == "is_held") return say(id + " ok" + told((*lease)->is_held())), true;
        return answer(id, verb == "lost" ? (*lease)->lost() : (*lease)->release()), true;
    }
    if (auto* raw = std::get_if<std::shared_ptr<ferrite::raw_client>>(&on)) {
        auto& client = **raw;
        using maybe = std::optional<ferrite::bytes_view>;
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
        if (verb == "with_deadline") {
            ferrite::raw_client hurried = client.with_deadline(with.deadline);
            keeping<ferrite::raw_client>(get(line, "as"))(hurried);
            return say(id + " ok"), true;
        }
        if (verb == "with_replica_reads") {
            ferrite::raw_client spread = client.with_replica_reads();
            keeping<ferrite::raw_client>(get(line, "as"))(spread);
            return say(id + " ok"), true;
        }
        if (verb == "compare_and_swap") {
            return answer(id, client.compare_and_swap(with.key, with.has_expected ? maybe(with.expected) : maybe(),
                                                      with.has_wanted ? maybe(with.wanted) : maybe())),
                   true;
        }
    } else if (auto* txns = std::get_if<std::shared_ptr<ferrite::txn_client>>(&on)) {
        auto& client = **txns;
        if (verb == "metrics") return say(id + " ok value=" + hex(client.metrics())), true;
        if (verb == "close") return client.close(), say(id + " ok"), true;
        if (verb == "apply") return answer(id, start_apply(client, line)), true;
        if (verb == "holder") return answer(id, client.holder(with.key)), true;
        if (verb == "lock") {
            auto keep = [name = get(line, "as")](ferrite::lease& lease) {
                std::uint64_t token = lease.token();
                return keeping<ferrite::lease>(name)(lease) + told(token);
            };
            return answer(id, client.lock(with.key, get(line, "options"), with.value), keep), true;
        }
        if (verb == "outcome") return answer(id, client.outcome(get(line, "token"))), true;
        if (verb == "run") {
            std::uint64_t conflicts = line.contains("conflicts") ? std::stoull(get(line, "conflicts")) : 0;
            return answer_run(id, {*txns, with.key, get(line, "then"), get(line, "options"), conflicts, 0}), true;
        }
        if (verb == "timestamp") return answer(id, client.timestamp()), true;
        if (verb == "gc") return answer(id, client.gc(with.ts.value_or(0))), true;
        if (verb == "resolve_locks") return answer(id, client.resolve_locks(with.start, with.end, with.ts.value_or(0))), true;
        if (verb == "with_deadline") {
            ferrite::txn_client hurried = client.with_deadline(with.deadline);
            keeping<ferrite::txn_client>(get(line, "as"))(hurried);
            return say(id + " ok"), true;
        }
        if (verb == "begin") {
            return answer(id, client.begin(get(line, "options")), keeping<ferrite::transaction>(get(line, "as"))), true;
        }
        if (verb == "snapshot") {
            std::string from = get(line, "read_from");
            ferrite::snapshot snapshot = client.snapshot(with.ts, from.empty()        ? ferrite::read_from::leader
                                                             : from == "replica" ? ferrite::read_from::replica
                                                                                 : ferrite::read_from::stale);
            keeping<ferrite::snapshot>(get(line, "as"))(snapshot);
            return say(id + " ok"), true;
        }
    } else if (auto* snapshot = std::get_if<std::shared_ptr<ferrite::snapshot>>(&on)) {
        if (verb == "get") return answer(id, (*snapshot)->get(with.key)), true;
        if (verb == "batch_get") return answer(id, (*snapshot)->batch_get(with.keys)), true;
        if (verb == "get_entry") return answer(id, (*snapshot)->get_entry(with.key)), true;
        if (verb == "expiry") return answer(id, (*snapshot)->get_exact_entry(with.key)), true;
        if (verb == "batch_get_entries") return answer(id, (*snapshot)->batch_get_entries(with.keys)), true;
        if (verb == "scan_entries") {
            std::uint64_t limit = line.contains("limit") ? std::stoull(get(line, "limit")) : 0;
            ferrite::range range{with.start, with.end, limit, get(line, "reverse") == "true", false};
            return say(id + all_entries((*snapshot)->scan_entries(range))), true;
        }
    } else if (auto* open = std::get_if<std::shared_ptr<ferrite::transaction>>(&on)) {
        auto& txn = **open;
        if (verb == "get") return answer(id, txn.get(with.key)), true;
        if (verb == "get_for_update") return answer(id, txn.get_for_update(with.key)), true;
        if (verb == "batch_get") return answer(id, txn.batch_get(with.keys)), true;
        if (verb == "batch_get_for_update") return answer(id, txn.batch_get_for_update(with.keys)), true;
        if (verb == "get_entry") return answer(id, txn.get_entry(with.key)), true;
        if (verb == "expiry") return answer(id, txn.get_exact_entry(with.key)), true;
        if (verb == "guard") return answer(id, txn.guard(*lease_of(line))), true;
        if (verb == "put_keeping_ttl") return answer(id, txn.put_keeping_ttl(with.key, with.value)), true;
        if (verb == "put" && line.contains("exact")) {
            if (with.ttl) return answer(id, txn.put_with_ttl_ms(with.key, with.value, *with.ttl)), true;
            return answer(id, txn.put_until_ms(with.key, with.value, time_ms_of(get(line, "expires_at")))), true;
        }
        if (verb == "put" && line.contains("expires_at")) {
            return answer(id, txn.put_until(with.key, with.value, time_of(get(line, "expires_at")))), true;
        }
        if (verb == "put") return answer(id, txn.put(with.key, with.value, with.ttl)), true;
        if (verb == "delete_range") return answer(id, txn.remove_range(with.start, with.end)), true;
        if (verb == "batch_put") return answer(id, txn.batch_put(with.pairs)), true;
        if (verb == "insert") return answer(id, txn.insert(with.key, with.value)), true;
        if (verb == "delete") return answer(id, txn.remove(with.key)), true;
        if (verb == "lock_keys") return answer(id, txn.lock_keys(with.keys)), true;
        if (verb == "start_ts") return answer(id, txn.start_ts()), true;
        if (verb == "savepoint") return answer(id, txn.savepoint()), true;
        if (verb == "rollback_to") return answer(id, txn.rollback_to(std::stoull(get(line, "savepoint")))), true;
        if (verb == "commit") return answer(id, txn.commit()), true;
        if (verb == "rollback") return answer(id, txn.rollback()), true;
    }
    return false;
}

}  // namespace

int main() {
    destroyed::check();
    for (std::string text; std::getline(std::cin, text);) {
        std::istringstream words(text);
        std::string id, operation;
        words >> id >> operation;
        line line;
        for (std::string word; words >> word;) {
            std::size_t equals = word.find('=');
            line[word.substr(0, equals)] = word.substr(equals + 1);
        }
        if (operation == "cancel") {
            {
                std::lock_guard lock(guard);
                if (auto found = cancels.find(get(line, "call")); found != cancels.end()) {
                    found->second();
                }
            }
            say(id + " ok");
        } else if (!operate(id, operation, line)) {
            say(id + " error class=case retryable=false message=" + hex("the runner does not know " + operation));
        }
    }
    std::unique_lock lock(guard);
    idle.wait(lock, [] { return under_way == 0; });
    handles.clear();
}

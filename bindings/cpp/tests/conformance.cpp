// The conformance runner of txn_client and raw_client.
#include "runner.hpp"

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
        text = result ? " ok" + text_of(run.calls) + " value=" + hex(*result) : text_of(result.error());
    } catch (const function_error&) {
        text = " ok" + text_of(run.calls);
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
        void* operator new(std::size_t size) { return ::operator new(size); }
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
    handle on = find(get(line, "on"));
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
        auto keep = keeping<ferrite::watch>(get(line, "as"));
        std::visit(
            [&](auto& on) {
                if constexpr (requires { on->watch_prefix(with.start); }) {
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
            auto keep = keeping<ferrite::lease>(get(line, "as"));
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
    serve(operate);
}

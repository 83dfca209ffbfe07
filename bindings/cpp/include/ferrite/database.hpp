// The C++23 API: ferrite::open() returns a database. It is a header-only wrapper of ferrite_open().
//
// Each request starts immediately and returns a call<T>. get() blocks for its result<T>, and co_await suspends for it. A
// coroutine is resumed on a thread of the library and must not block there. Arguments are copied before the function returns.
// A key is text, bytes or a tuple from pack(). Values are returned as strings, which may hold any bytes.
#ifndef FERRITE_DATABASE_HPP
#define FERRITE_DATABASE_HPP

#include <ferrite/lease.hpp>
#include <ferrite/run.hpp>
#include <ferrite/tuple.hpp>

#include <map>

namespace ferrite {

/// A prefix such as "user/", or a range such as {"a", "m"}.
struct key_range {
    std::string start;
    /// The first key after the range; empty for no bound.
    std::string end;

    key_range(bytes_view first, bytes_view after) : start(first.str()), end(after.str()) {}
    /// The longer tuples that begin with `prefix`.
    key_range(const tuple& prefix) : key_range(bytes_view(prefix.range().start), bytes_view(prefix.range().end)) {}
    /// The keys that start with `prefix`.
    key_range(const std::convertible_to<bytes_view> auto& prefix) : start(bytes_view(prefix).str()) {
        std::vector<std::uint8_t> buffer(start.size());
        end = bytes_view(ferrite_prefix_range(bytes_view(start).raw(), buffer.data()).end).str();
    }
};

/// Makes a put keep the expiry of an existing key.
inline constexpr struct keep_ttl_t {
} keep_ttl;

/// When a value expires, to the millisecond: never, a duration after the commit, at a time, or as before with keep_ttl. A
/// duration that is not positive counts as 1 ms.
struct expiry {
    std::optional<std::chrono::milliseconds> after;
    std::optional<time_ms> at;
    bool is_kept = false;

    expiry() = default;
    template <class Rep, class Period>
    expiry(std::chrono::duration<Rep, Period> ttl) : after(std::chrono::ceil<std::chrono::milliseconds>(ttl)) {}
    template <class Duration>
    expiry(std::chrono::sys_time<Duration> time) : at(std::chrono::ceil<std::chrono::milliseconds>(time)) {}
    expiry(keep_ttl_t) : is_kept(true) {}
};

/// Selects the replicas that serve a snapshot's reads. A read that fails on a follower is retried on the leader.
enum class read_from : std::uint8_t {
    /// The leader of each region.
    leader = FERRITE_READ_FROM_LEADER,
    /// Follower read: any replica. It is as fresh as a leader read, but adds a round trip to the leader.
    replica = FERRITE_READ_FROM_REPLICA,
    /// Stale read: any replica, up to its resolved timestamp, without the leader. Use it for snapshots a few seconds old.
    stale = FERRITE_READ_FROM_STALE,
};

namespace detail {

inline std::optional<std::string> optional_string(result_ptr result) {
    std::optional<value> found = optional_value(std::move(result));
    return found ? std::optional(found->str()) : std::nullopt;
}

inline std::optional<time_ms> optional_time(result_ptr result) {
    return optional_number(std::move(result)).transform([](std::uint64_t ms) { return time_ms(std::chrono::milliseconds(ms)); });
}

/// Starts a function of the C interface.
template <class T>
call<T> start(T (*shape)(result_ptr), auto function, auto... arguments) {
    return call<T>::begin(shape, [&](auto... to) { function(arguments..., to...); });
}

using optional_strings = std::vector<std::optional<std::string>>;

/// Waits for a batch get, and looks up each key in its pairs.
inline task<result<optional_strings>> values_of(std::vector<std::string> keys, call<pairs> read) {
    result<pairs> found = co_await read;
    if (!found) {
        co_return found.error();
    }
    std::map<std::string_view, bytes_view> by_key;
    for (pair_view pair : *found) {
        by_key.emplace(pair.key, pair.value);
    }
    optional_strings values;
    for (const std::string& key : keys) {
        auto pair = by_key.find(key);
        values.push_back(pair == by_key.end() ? std::nullopt : std::optional(pair->second.str()));
    }
    co_return values;
}

/// The result points into both arguments.
inline ferrite_range raw(const key_range& keys, const scan_options& options) {
    const std::uint64_t* limit = options.limit ? &*options.limit : nullptr;
    return {bytes_view(keys.start).raw(), bytes_view(keys.end).raw(), limit, options.reverse, options.keys_only};
}

/// The reads of a database, a snapshot and a transaction. The parameters are the class, and its functions in the C interface.
template <class Self, auto Get, auto GetEntry, auto BatchGet, auto Scan>
class reader {
public:
    /// Returns the value of a key, if it exists.
    call<std::optional<std::string>> get(bytes_view key) const { return self().start(optional_string, Get, key.raw()); }
    /// Like get(), with the commit timestamp and the expiry.
    call<std::optional<entry>> get_entry(bytes_view key) const { return self().start(optional_entry, GetEntry, key.raw()); }
    /// Returns the values of `keys` at one moment, in the same order.
    task<result<optional_strings>> get_many(std::span<const bytes_view> keys) const {
        auto given = raw(keys);
        return values_of({keys.begin(), keys.end()}, self().start(all_pairs, BatchGet, given.data(), given.size()));
    }
    task<result<optional_strings>> get_many(std::initializer_list<bytes_view> keys) const { return get_many(std::span(keys)); }
    /// Creates a scan of a prefix or a range, as it is at one moment.
    ferrite::scan scan(const key_range& keys, scan_options options = {}) const {
        ferrite_range request = detail::raw(keys, options);
        return ferrite::scan(Scan(self().handle_.get(), &request));
    }

private:
    const Self& self() const { return static_cast<const Self&>(*this); }
};

}  // namespace detail

/// A view whose reads all see the same moment. May be used from any thread.
class view : public detail::reader<view, ferrite_snapshot_get, ferrite_snapshot_get_entry, ferrite_snapshot_batch_get,
                                   ferrite_snapshot_scan> {
public:
    explicit view(ferrite_snapshot* handle) : handle_(handle) {}

    /// For database::stale_snapshot(), returns when the primary had this state, or nothing on a primary. It counts as a read.
    call<std::optional<time_ms>> stale_time() const { return start(detail::optional_time, ferrite_snapshot_stale_time); }
    /// Returns the entries of those keys that exist, in key order.
    call<std::vector<entry>> get_entries(std::span<const bytes_view> keys) const {
        auto given = detail::raw(keys);
        return start(detail::all_entries, ferrite_snapshot_batch_get_entries, given.data(), given.size());
    }
    /// Like scan(), with commit timestamps and expiries.
    entry_scan scan_entries(const key_range& keys, scan_options options = {}) const {
        ferrite_range request = detail::raw(keys, options);
        return entry_scan(ferrite_snapshot_scan_entries(handle_.get(), &request));
    }

private:
    friend reader;
    template <class T>
    call<T> start(T (*shape)(detail::result_ptr), auto function, auto... arguments) const {
        return detail::start(shape, function, handle_.get(), arguments...);
    }

    detail::unique<ferrite_snapshot, ferrite_snapshot_free> handle_;
};

/// A transaction of database::run() or database::begin(). Its reads see its own writes. Destroying it rolls it back.
///
/// The commit fails if a write has failed, or if the result of a call was not retrieved with get() or co_await. To continue
/// without a failed write, roll back to a savepoint before it.
class txn : public detail::reader<txn, ferrite_txn_get, ferrite_txn_get_entry, ferrite_txn_batch_get, ferrite_txn_scan> {
public:
    explicit txn(ferrite_txn* handle) : handle_(handle, ferrite_txn_free) {}
    txn(txn&&) = default;
    txn& operator=(txn&&) = default;

    /// Returns the timestamp at which the transaction reads. Gets it now if nothing was read or locked yet.
    call<std::uint64_t> start_ts() const { return start(detail::number, ferrite_txn_start); }
    /// Locks a key and reads it. A pessimistic transaction reads the latest value.
    call<std::optional<std::string>> get_for_update(bytes_view key) {
        return start(detail::optional_string, ferrite_txn_get_for_update, key.raw());
    }
    /// Like get_for_update(), for several keys. The values are in the same order.
    task<result<detail::optional_strings>> get_many_for_update(std::span<const bytes_view> keys) {
        auto given = detail::raw(keys);
        call<pairs> read = start(detail::all_pairs, ferrite_txn_batch_get_for_update, given.data(), given.size());
        return detail::values_of({keys.begin(), keys.end()}, std::move(read));
    }
    /// Locks keys against writes by other transactions, without changing them.
    call<done> lock_keys(std::span<const bytes_view> keys) {
        auto given = detail::raw(keys);
        return start(detail::nothing, ferrite_txn_lock_keys, given.data(), given.size());
    }
    /// Sets a key that must not exist. Otherwise this call or the commit fails with kind::exists.
    call<done> insert(bytes_view key, bytes_view value) { return start(detail::nothing, ferrite_txn_insert, key.raw(), value.raw()); }
    /// Sets all keys, and makes them permanent.
    call<done> put_many(std::span<const pair_view> pairs) {
        auto given = detail::raw(pairs);
        return start(detail::nothing, ferrite_txn_batch_put, given.data(), given.size());
    }
    /// Sets a key. Without a `ttl`, it becomes permanent.
    call<done> put(bytes_view key, bytes_view value, expiry ttl = {}) {
        if (ttl.is_kept) {
            return start(detail::nothing, ferrite_txn_put_keeping_ttl, key.raw(), value.raw());
        }
        if (ttl.at) {
            return start(detail::nothing, ferrite_txn_put_until_ms, key.raw(), value.raw(), detail::unix_millis(ttl.at));
        }
        return start(detail::nothing, ferrite_txn_put_with_ttl, key.raw(), value.raw(), detail::life(ttl.after));
    }
    call<done> remove(bytes_view key) { return start(detail::nothing, ferrite_txn_delete, key.raw()); }
    /// Deletes the keys that scan() would return, and returns their number.
    call<std::uint64_t> remove_range(const key_range& keys) {
        return start(detail::number, ferrite_txn_delete_range, bytes_view(keys.start).raw(), bytes_view(keys.end).raw());
    }
    /// Lets the transaction commit only while the lock is held. Otherwise the commit fails with kind::lease_lost.
    call<done> guard(const lease& lock) { return start(detail::nothing, ferrite_txn_guard, detail::access::handle(lock)); }
    call<std::uint64_t> savepoint() { return start(detail::number, ferrite_txn_savepoint); }
    /// Undoes the writes since a savepoint, including those that failed. Locks and guards stay.
    call<done> rollback_to(std::uint64_t savepoint) { return start(detail::nothing, ferrite_txn_rollback_to, savepoint); }
    /// Commits a transaction of database::begin(), and returns the commit timestamp unless there were no writes.
    call<std::optional<std::uint64_t>> commit() { return detail::start(detail::optional_number, ferrite_txn_commit, ending()); }
    call<done> rollback() { return detail::start(detail::nothing, ferrite_txn_rollback, ending()); }

private:
    friend reader;
    friend struct detail::attempts<txn>;

    explicit txn(std::shared_ptr<const ferrite_txn> handle) : handle_(std::move(handle)) {}
    static txn borrow(const ferrite_txn* handle) { return txn(std::shared_ptr<const ferrite_txn>(handle, [](const ferrite_txn*) {})); }

    /// The library cannot see whether a result has reached the program, so this counts the calls until then.
    template <class T>
    call<T> start(T (*shape)(detail::result_ptr), auto function, auto... arguments) const {
        call<T> started = detail::start(shape, function, handle_.get(), arguments...);
        if (handle_ != nullptr) {
            ++*in_flight_;
            started.on_end([handle = std::weak_ptr(handle_), in_flight = in_flight_](bool is_retrieved) {
                if (!is_retrieved) {
                    ferrite_txn_fail_in_flight(handle.lock().get());
                }
                --*in_flight;
            });
        }
        return started;
    }

    /// Returns the handle for the call that ends the transaction.
    const ferrite_txn* ending() const {
        if (handle_ != nullptr && *in_flight_ > 0) {
            ferrite_txn_fail_in_flight(handle_.get());
        }
        return handle_.get();
    }

    std::shared_ptr<const ferrite_txn> handle_;
    std::shared_ptr<std::atomic<std::size_t>> in_flight_ = std::make_shared<std::atomic<std::size_t>>(0);
};

/// The transactional keys of a cluster or a keyspace. Each call is a transaction of its own. May be used from any thread.
class database
    : public detail::reader<database, ferrite_txns_get, ferrite_txns_get_entry, ferrite_txns_batch_get, ferrite_txns_scan> {
public:
    explicit database(ferrite_txns* handle) : handle_(handle) {}

    /// Sets a key. Without a `ttl`, it becomes permanent.
    call<done> put(bytes_view key, bytes_view value, expiry ttl = {}) const {
        mutation change = ttl.is_kept ? mutation::put_keeping_ttl(key, value) : mutation::put(key, value);
        change = ttl.after ? std::move(change).with_ttl(*ttl.after) : std::move(change).until(ttl.at);
        ferrite_mutation raw = change.raw();
        return start(detail::nothing, ferrite_txns_apply, nullptr, 0U, &raw, 1U);
    }
    call<done> remove(bytes_view key) const { return start(detail::nothing, ferrite_txns_delete, key.raw()); }

    /// Calls `function(txn&)` in a serializable transaction, commits it, and returns the function's value in a result<T>. After a
    /// conflict or a temporary failure, it calls the function again, so the function should have no other effects. At most one
    /// attempt commits. Options are those of ferrite_txns_run().
    ///
    /// This blocks, unless the function is a coroutine that returns task<T>. Then it returns task<result<T>>.
    ///
    /// The function rolls back by throwing, or by returning a result<T> with an error. The error of `failed` is returned, and any
    /// other exception is rethrown. Only after kind::undetermined is the outcome unknown.
    template <class F>
    auto run(F function, const std::string& options = {}) const {
        using returns = std::decay_t<std::invoke_result_t<F&, txn&>>;
        return detail::attempts<txn>::run(handle_.get(), options.c_str(), std::move(function), std::type_identity<returns>{});
    }
    /// Begins a serializable transaction that you commit yourself. Unlike run(), it leaves kind::conflict to the caller.
    call<txn> begin(const std::string& options = {}) const { return start(take_txn, ferrite_txns_begin, options.c_str()); }
    /// Returns a view of the data at its first read, or at the timestamp `ts`.
    view snapshot(std::optional<std::uint64_t> ts = {}, read_from from = read_from::leader) const {
        return view(ferrite_txns_snapshot_from(handle_.get(), ts.value_or(0), static_cast<std::uint32_t>(from)));
    }
    /// Returns the latest view of `keys` that a standby or a fenced cluster serves at its first read, or the present on a primary.
    /// It rejects reads of other keys.
    view stale_snapshot(const key_range& keys) const {
        return view(ferrite_txns_stale_snapshot(handle_.get(), bytes_view(keys.start).raw(), bytes_view(keys.end).raw()));
    }
    /// Watches a prefix or a range. Options are those of ferrite_txns_watch(), such as `snapshot` or `after=CHECKPOINT`.
    call<ferrite::watch> watch(const key_range& keys, const std::string& options = {}) const {
        return start(detail::take_watch, ferrite_txns_watch, bytes_view(keys.start).raw(), bytes_view(keys.end).raw(), options.c_str());
    }
    call<ferrite::watch> watch_key(bytes_view key, const std::string& options = {}) const {
        return watch({key, {}}, "match=key," + options);
    }
    /// Returns the value of a lock's holder, unless the lock is free.
    call<std::optional<std::string>> holder(bytes_view key) const {
        return start(detail::optional_string, ferrite_txns_holder, key.raw());
    }
    /// Returns the same database with another deadline per call.
    database with_deadline(std::chrono::milliseconds deadline) const {
        return database(ferrite_txns_with_deadline(handle_.get(), detail::millis(deadline)));
    }
    /// Commits all mutations if all checks hold, atomically and at most once. The checks see the state before the mutations, and a
    /// key can have one mutation. A failed check is kind::check_failed, or kind::lease_lost for a guard.
    call<committed> apply(const std::vector<check>& checks, const std::vector<mutation>& mutations) const {
        return start_batch(detail::committed_of, ferrite_txns_apply, checks, mutations);
    }
    /// Like apply(), but a failed check is a value.
    call<applied> try_apply(const std::vector<check>& checks, const std::vector<mutation>& mutations) const {
        return start_batch(detail::applied_of, ferrite_txns_try_apply, checks, mutations);
    }
    /// Waits until the lock at `key` is free, and acquires it. Options are those of ferrite_txns_lock(), such as `ttl=30s,wait=0`.
    /// Others can read `value` with holder().
    call<lease> lock(bytes_view key, const std::string& options = {}, bytes_view value = {}) const {
        return call<lease>::begin(
            [](detail::result_ptr result) { return lease(ferrite_result_take_lease(result.get())); },
            [&](auto... to) { ferrite_txns_lock(handle_.get(), key.raw(), value.raw(), options.c_str(), to...); });
    }
    /// Settles a commit or batch by its error::token. Unless it is already committed, this rolls it back permanently. It is safe
    /// to repeat.
    call<ferrite::outcome> outcome(const std::string& token) const {
        return call<ferrite::outcome>::begin(
            [](detail::result_ptr result) {
                auto state = static_cast<commit_state>(ferrite_result_outcome(result.get()));
                return ferrite::outcome{state, detail::optional_number(std::move(result))};
            },
            [&](auto... to) { ferrite_txns_outcome(handle_.get(), token.c_str(), to...); });
    }
    /// Gets a timestamp from PD that is greater than all earlier ones.
    call<std::uint64_t> timestamp() const {
        return call<std::uint64_t>::begin(detail::number, [&](auto... to) { ferrite_txns_timestamp(handle_.get(), to...); });
    }
    /// Returns the client's metrics in the Prometheus text format.
    std::string metrics() const { return detail::text(ferrite_txns_metrics(handle_.get())); }
    /// Ends the database's watches, and fails later calls on this object with kind::closed. Calls in flight continue.
    void close() { ferrite_txns_close(handle_.get()); }

private:
    friend reader;
    template <class T>
    call<T> start_batch(T (*shape)(detail::result_ptr), auto function, const auto& checks, const auto& mutations) const {
        std::vector<ferrite_check> conditions = detail::raw_items(checks);
        std::vector<ferrite_mutation> changes = detail::raw_items(mutations);
        return start(shape, function, conditions.data(), conditions.size(), changes.data(), changes.size());
    }
    static txn take_txn(detail::result_ptr result) { return txn(ferrite_result_take_txn(result.get())); }
    template <class T>
    call<T> start(T (*shape)(detail::result_ptr), auto function, auto... arguments) const {
        return detail::start(shape, function, handle_.get(), arguments...);
    }

    detail::unique<ferrite_txns, ferrite_txns_free> handle_;
};

/// Connects through comma-separated addresses of PD or of entry ports, or with the path of a profile. Options are a
/// comma-separated list of `name=value`, such as `deadline=2s,keyspace=shop`; see ferrite_open().
inline call<database> open(const std::string& endpoints = "127.0.0.1:2379", const std::string& options = {}) {
    auto take = [](detail::result_ptr result) { return database(ferrite_result_take_txns(result.get())); };
    return detail::start<database>(take, ferrite_open, endpoints.c_str(), options.c_str());
}

}  // namespace ferrite

#endif

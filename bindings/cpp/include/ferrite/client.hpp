// TiKV's API in C++23, as a header-only wrapper of the C interface (ferrite_client.h). New programs use <ferrite/database.hpp>.
//
// Each request starts immediately and returns a call<T>. get() blocks for its result<T>, and co_await suspends for it. A
// coroutine is resumed on a thread of the library and must not block there: get() fails instead. Arguments are copied before
// the function returns, so they need not outlive the call. Values, pairs and changes stay in the library's memory and are
// accessed through views, without copying.
#ifndef FERRITE_CLIENT_HPP
#define FERRITE_CLIENT_HPP

#include <ferrite/batch.hpp>
#include <ferrite/call.hpp>
#include <ferrite/lease.hpp>
#include <ferrite/values.hpp>

#include <type_traits>

namespace ferrite {

/// A raw (non-transactional) client. May be used from any thread.
class raw_client : public detail::watchable<raw_client>, public detail::scannable<raw_client> {
public:
    /// Connects through any of the comma-separated PD endpoints. Options are a comma-separated list of `name=value`; see
    /// ferrite_client.h.
    static call<raw_client> connect(const std::string& endpoints, const std::string& options = {}) {
        return call<raw_client>::begin(
            [](detail::result_ptr result) { return raw_client(ferrite_result_take_raw(result.get())); },
            [&](auto... to) { ferrite_raw_connect(endpoints.c_str(), options.c_str(), to...); });
    }

    /// Returns a handle to the same client with a different deadline per call.
    raw_client with_deadline(std::chrono::milliseconds deadline) const {
        return raw_client(ferrite_raw_with_deadline(handle_.get(), detail::millis(deadline)));
    }

    /// Returns a handle to the same client that spreads gets and scans over all replicas. These follower reads are as fresh as
    /// leader reads, but add a round trip to the leader.
    raw_client with_replica_reads() const { return raw_client(ferrite_raw_with_replica_reads(handle_.get())); }

    /// Returns the client's metrics in the Prometheus text format.
    std::string metrics() const { return detail::text(ferrite_raw_metrics(handle_.get())); }

    /// Ends the client's watches, and fails later calls on this object with kind::closed. Calls in flight continue.
    void close() { ferrite_raw_close(handle_.get()); }

    /// Returns the value of a key, if it exists.
    call<std::optional<value>> get(bytes_view key) const {
        return begin<std::optional<value>>(detail::optional_value, ferrite_raw_get, key.raw());
    }
    /// Sets a key. `ttl` is rounded up to seconds. Without it, the key does not expire.
    call<done> put(bytes_view key, bytes_view value, std::optional<std::chrono::milliseconds> ttl = {}) const {
        return begin<done>(detail::nothing, ferrite_raw_put, key.raw(), value.raw(), detail::life(ttl));
    }
    call<done> remove(bytes_view key) const { return begin<done>(detail::nothing, ferrite_raw_delete, key.raw()); }
    /// Returns the pairs of those keys that exist, in key order.
    call<pairs> batch_get(std::span<const bytes_view> keys) const {
        auto raw = detail::raw(keys);
        return begin<pairs>(detail::all_pairs, ferrite_raw_batch_get, raw.data(), raw.size());
    }
    /// Sets all pairs. The batch is not atomic.
    call<done> batch_put(std::span<const pair_view> pairs, std::optional<std::chrono::milliseconds> ttl = {}) const {
        auto raw = detail::raw(pairs);
        return begin<done>(detail::nothing, ferrite_raw_batch_put, raw.data(), raw.size(), detail::life(ttl));
    }
    call<done> batch_remove(std::span<const bytes_view> keys) const {
        auto raw = detail::raw(keys);
        return begin<done>(detail::nothing, ferrite_raw_batch_delete, raw.data(), raw.size());
    }
    /// Deletes all keys from `start` inclusive to `end` exclusive (empty: no bound).
    call<done> remove_range(bytes_view start, bytes_view end) const {
        return begin<done>(detail::nothing, ferrite_raw_delete_range, start.raw(), end.raw());
    }
    /// Sets a key to `wanted` (none removes it) if its value is `expected` (none: if it does not exist). It is never retried
    /// after an unknown outcome.
    call<swapped> compare_and_swap(bytes_view key, std::optional<bytes_view> expected, std::optional<bytes_view> wanted) const {
        ferrite_bytes before = expected.value_or(bytes_view{}).raw(), after = wanted.value_or(bytes_view{}).raw();
        return begin<swapped>(detail::swap, ferrite_raw_compare_and_swap, key.raw(), expected ? &before : nullptr,
                              wanted ? &after : nullptr);
    }
    call<lifetime> ttl(bytes_view key) const { return begin<lifetime>(detail::ttl, ferrite_raw_ttl, key.raw()); }
    /// Computes the checksum of the pairs in a range.
    call<ferrite_checksum> checksum(bytes_view start, bytes_view end) const {
        return begin<ferrite_checksum>(detail::checksum, ferrite_raw_checksum, start.raw(), end.raw());
    }
    /// Creates a scan of a range. It starts when its first page is read, and is not a snapshot.
    ferrite::scan scan(const range& range) const {
        ferrite_range raw = range.raw();
        return ferrite::scan(ferrite_raw_scan(handle_.get(), &raw));
    }

private:
    friend watchable;
    explicit raw_client(ferrite_raw* handle) : handle_(handle) {}
    void start_watch(auto... arguments) const { ferrite_raw_watch(handle_.get(), arguments...); }

    template <class T, class F, class... A>
    call<T> begin(typename call<T>::shape shape, F function, A... arguments) const {
        return call<T>::begin(shape, [&](auto... to) { function(handle_.get(), arguments..., to...); });
    }

    detail::unique<ferrite_raw, ferrite_raw_free> handle_;
};

/// A read-only view of the data committed at or before a timestamp. May be used from any thread.
class snapshot : public detail::scannable<snapshot> {
public:
    explicit snapshot(ferrite_snapshot* handle) : handle_(handle) {}

    call<std::optional<value>> get(bytes_view key) const {
        return call<std::optional<value>>::begin(detail::optional_value,
                                                 [&](auto... to) { ferrite_snapshot_get(handle_.get(), key.raw(), to...); });
    }
    call<pairs> batch_get(std::span<const bytes_view> keys) const {
        auto raw = detail::raw(keys);
        return call<pairs>::begin(detail::all_pairs, [&](auto... to) {
            ferrite_snapshot_batch_get(handle_.get(), raw.data(), raw.size(), to...);
        });
    }
    ferrite::scan scan(const range& range) const {
        ferrite_range raw = range.raw();
        return ferrite::scan(ferrite_snapshot_scan(handle_.get(), &raw));
    }

    /// These three are like get(), batch_get() and scan(), with commit timestamps and expiries.
    call<std::optional<entry>> get_entry(bytes_view key) const {
        return call<std::optional<entry>>::begin(
            detail::optional_entry, [&](auto... to) { ferrite_snapshot_get_entry(handle_.get(), key.raw(), to...); });
    }
    call<std::vector<entry>> batch_get_entries(std::span<const bytes_view> keys) const {
        auto raw = detail::raw(keys);
        return call<std::vector<entry>>::begin(detail::all_entries, [&](auto... to) {
            ferrite_snapshot_batch_get_entries(handle_.get(), raw.data(), raw.size(), to...);
        });
    }
    entry_scan scan_entries(const range& range) const {
        ferrite_range raw = range.raw();
        return entry_scan(ferrite_snapshot_scan_entries(handle_.get(), &raw));
    }

    /// These three also return the expiries in milliseconds.
    call<std::optional<exact_entry>> get_exact_entry(bytes_view key) const {
        return call<std::optional<exact_entry>>::begin(
            detail::optional_exact_entry, [&](auto... to) { ferrite_snapshot_get_entry(handle_.get(), key.raw(), to...); });
    }
    call<std::vector<exact_entry>> batch_get_exact_entries(std::span<const bytes_view> keys) const {
        auto raw = detail::raw(keys);
        return call<std::vector<exact_entry>>::begin(detail::all_exact_entries, [&](auto... to) {
            ferrite_snapshot_batch_get_entries(handle_.get(), raw.data(), raw.size(), to...);
        });
    }
    exact_entry_scan scan_exact_entries(const range& range) const {
        ferrite_range raw = range.raw();
        return exact_entry_scan(ferrite_snapshot_scan_entries(handle_.get(), &raw));
    }

private:
    detail::unique<ferrite_snapshot, ferrite_snapshot_free> handle_;
};

namespace detail {
template <class Txn>
struct attempts;
}

/// A transaction. Destroying an unfinished transaction rolls it back. Its calls take effect in the order in which they were started.
class transaction : public detail::scannable<transaction> {
public:
    explicit transaction(ferrite_txn* handle) : handle_(handle) {}

    /// Returns the start timestamp. Gets it from PD if nothing was read or locked yet.
    call<std::uint64_t> start_ts() const {
        return call<std::uint64_t>::begin(detail::number, [&](auto... to) { ferrite_txn_start(handle_.get(), to...); });
    }

    /// In a pessimistic transaction, use get_for_update() to read keys that you will write. Until the key is locked, this returns
    /// its value at the start timestamp, and a newer value causes no conflict.
    call<std::optional<value>> get(bytes_view key) const { return read(ferrite_txn_get, key); }
    /// Like get(), with the commit timestamp and the expiry.
    call<std::optional<entry>> get_entry(bytes_view key) const {
        return call<std::optional<entry>>::begin(detail::optional_entry,
                                                 [&](auto... to) { ferrite_txn_get_entry(handle_.get(), key.raw(), to...); });
    }
    /// Like get_entry(), with the expiry in milliseconds.
    call<std::optional<exact_entry>> get_exact_entry(bytes_view key) const {
        return call<std::optional<exact_entry>>::begin(
            detail::optional_exact_entry, [&](auto... to) { ferrite_txn_get_entry(handle_.get(), key.raw(), to...); });
    }
    /// Locks a key and reads it. A pessimistic transaction reads the latest value.
    call<std::optional<value>> get_for_update(bytes_view key) { return read(ferrite_txn_get_for_update, key); }
    call<pairs> batch_get(std::span<const bytes_view> keys) const { return read(ferrite_txn_batch_get, keys); }
    call<pairs> batch_get_for_update(std::span<const bytes_view> keys) { return read(ferrite_txn_batch_get_for_update, keys); }
    /// Sets a key. A pessimistic transaction locks it now, as with all writes. The value expires `ttl` after the commit,
    /// rounded up to a whole second of the clock. Without it, the key becomes permanent.
    call<done> put(bytes_view key, bytes_view value, std::optional<std::chrono::milliseconds> ttl = {}) {
        return write(ferrite_txn_put_with_ttl, key.raw(), value.raw(), detail::life(ttl));
    }
    /// Like put(), with a time.
    call<done> put_until(bytes_view key, bytes_view value, std::optional<std::chrono::sys_seconds> expires_at) {
        return write(ferrite_txn_put_until, key.raw(), value.raw(), detail::unix_seconds(expires_at));
    }
    /// Like put(), without rounding.
    call<done> put_with_ttl_ms(bytes_view key, bytes_view value, std::chrono::milliseconds ttl) {
        return write(ferrite_txn_put_with_ttl_ms, key.raw(), value.raw(), detail::life(ttl));
    }
    /// Like put_until(), to the millisecond.
    call<done> put_until_ms(bytes_view key, bytes_view value, std::optional<time_ms> expires_at) {
        return write(ferrite_txn_put_until_ms, key.raw(), value.raw(), detail::unix_millis(expires_at));
    }
    /// Like put(), but reads the key and keeps its expiry. An absent key becomes permanent.
    call<done> put_keeping_ttl(bytes_view key, bytes_view value) {
        return write(ferrite_txn_put_keeping_ttl, key.raw(), value.raw());
    }
    /// Lets the transaction commit only while the lease is held. Otherwise the commit fails with kind::lease_lost.
    call<done> guard(const lease& held) { return write(ferrite_txn_guard, detail::access::handle(held)); }
    call<done> batch_put(std::span<const pair_view> pairs) {
        auto raw = detail::raw(pairs);
        return write(ferrite_txn_batch_put, raw.data(), raw.size());
    }
    /// Sets a key that must not exist. Otherwise this call or the commit fails with kind::exists.
    call<done> insert(bytes_view key, bytes_view value) { return write(ferrite_txn_insert, key.raw(), value.raw()); }
    call<done> remove(bytes_view key) { return write(ferrite_txn_delete, key.raw()); }
    /// Deletes the keys that the transaction sees from `start` inclusive to `end` exclusive (empty: no bound), and returns their
    /// number. They are ordinary deletes, so older snapshots keep the values.
    call<std::uint64_t> remove_range(bytes_view start, bytes_view end) {
        return call<std::uint64_t>::begin(
            detail::number, [&](auto... to) { ferrite_txn_delete_range(handle_.get(), start.raw(), end.raw(), to...); });
    }
    /// Locks keys against writes by other transactions, without changing them.
    call<done> lock_keys(std::span<const bytes_view> keys) {
        auto raw = detail::raw(keys);
        return write(ferrite_txn_lock_keys, raw.data(), raw.size());
    }
    /// Scans a range, including the transaction's writes up to the first page read. The transaction must outlive that read.
    ferrite::scan scan(const range& range) const {
        ferrite_range raw = range.raw();
        return ferrite::scan(ferrite_txn_scan(handle_.get(), &raw));
    }
    /// Creates a savepoint.
    call<std::uint64_t> savepoint() {
        return call<std::uint64_t>::begin(detail::number, [&](auto... to) { ferrite_txn_savepoint(handle_.get(), to...); });
    }
    /// Undoes the writes since a savepoint, including those that failed. Locks are kept.
    call<done> rollback_to(std::uint64_t savepoint) { return write(ferrite_txn_rollback_to, savepoint); }
    /// Commits and returns the commit timestamp, unless there were no writes. A started commit continues if the call is
    /// cancelled. It waits for the earlier calls. It fails if one of their writes or locks was cancelled or failed, unless that was
    /// a rejection which the program had already retrieved with get() or co_await.
    call<std::optional<std::uint64_t>> commit() {
        return call<std::optional<std::uint64_t>>::begin(detail::optional_number,
                                                         [&](auto... to) { ferrite_txn_commit(handle_.get(), to...); });
    }
    call<done> rollback() { return write(ferrite_txn_rollback); }

private:
    friend struct detail::attempts<transaction>;
    ferrite_txn* ending() const { return handle_.get(); }

    template <class F>
    call<std::optional<value>> read(F function, bytes_view key) const {
        return call<std::optional<value>>::begin(detail::optional_value,
                                                 [&](auto... to) { function(handle_.get(), key.raw(), to...); });
    }
    template <class F>
    call<pairs> read(F function, std::span<const bytes_view> keys) const {
        auto raw = detail::raw(keys);
        return call<pairs>::begin(detail::all_pairs,
                                  [&](auto... to) { function(handle_.get(), raw.data(), raw.size(), to...); });
    }
    template <class F, class... A>
    call<done> write(F function, A... arguments) {
        return call<done>::begin(detail::nothing, [&](auto... to) { function(handle_.get(), arguments..., to...); });
    }

    detail::unique<ferrite_txn, ferrite_txn_free> handle_;
};

namespace detail {

/// The result of a run whose function returns T.
template <class T>
struct run_result {
    using type = result<T>;
};
template <class T>
struct run_result<result<T>> {
    using type = result<T>;
};
template <>
struct run_result<void> {
    using type = result<done>;
};

/// How the function of a run has ended. R is the result of the run.
template <class R>
struct returned {
    /// Set unless the function has thrown an exception other than `failed`.
    std::optional<R> value;
    std::exception_ptr thrown;

    /// Must be called in a catch block.
    void on_exception() {
        try {
            throw;
        } catch (const failed& failure) {
            value.emplace(failure.error());
        } catch (...) {
            thrown = std::current_exception();
        }
    }

    bool is_success() const { return value.has_value() && value->has_value(); }

    /// Returns the result of a run that has no further attempt. `ended` is the result of the last attempt's end.
    R finish(const auto& ended) {
        if (thrown) {
            std::rethrow_exception(thrown);
        }
        if (is_success() && !ended) {
            return ended.error();
        }
        return std::move(*value);
    }
};

/// The loops of run(). The library decides when to retry.
template <class Txn>
struct attempts {
    /// Commits an attempt or rolls it back. The call returns the next attempt, if there is a retry.
    static call<std::optional<Txn>> end(Txn& txn, bool is_success) {
        auto* function = is_success ? &ferrite_txn_commit_attempt : &ferrite_txn_abort_attempt;
        return call<std::optional<Txn>>::begin(next, [&](auto... to) { function(txn.ending(), to...); });
    }

    static std::optional<Txn> next(result_ptr ended) {
        if (ferrite_txn* handle = ferrite_result_take_txn(ended.get())) {
            return Txn(handle);
        }
        return std::nullopt;
    }

    /// T is what the function returns. The last parameter selects the overload.
    template <class F, class T, class R = typename run_result<T>::type>
    static R run(call<Txn> first, F function, std::type_identity<T>) {
        result<Txn> begun = first.get();
        if (!begun) {
            return begun.error();
        }
        for (Txn txn = *std::move(begun);;) {
            returned<R> attempt;
            try {
                if constexpr (std::is_void_v<T>) {
                    function(txn);
                    attempt.value.emplace(done{});
                } else {
                    attempt.value.emplace(function(txn));
                }
            } catch (...) {
                attempt.on_exception();
            }
            result<std::optional<Txn>> ended = end(txn, attempt.is_success()).get();
            if (!ended || !ended->has_value()) {
                return attempt.finish(ended);
            }
            txn = std::move(**ended);
        }
    }

    /// `function` is stored in the coroutine's frame, so its captures outlive each attempt.
    template <class F, class T, class R = typename run_result<T>::type>
    static task<R> run(call<Txn> first, F function, std::type_identity<task<T>>) {
        result<Txn> begun = co_await first;
        if (!begun) {
            co_return begun.error();
        }
        Txn txn = *std::move(begun);
        for (;;) {
            returned<R> attempt;
            try {
                task<T> running = function(txn);
                T value = co_await running;
                attempt.value.emplace(std::move(value));
            } catch (...) {
                attempt.on_exception();
            }
            call<std::optional<Txn>> ending = end(txn, attempt.is_success());
            result<std::optional<Txn>> ended = co_await ending;
            if (!ended || !ended->has_value()) {
                co_return attempt.finish(ended);
            }
            txn = std::move(**ended);
        }
    }
};

}  // namespace detail

/// What happened to a commit that was undetermined.
enum class commit_state : std::uint8_t {
    committed = FERRITE_OUTCOME_COMMITTED,
    /// It was not committed, and never will be.
    rolled_back = FERRITE_OUTCOME_ROLLED_BACK,
    /// It may have been committed, but GC or a break in history may have removed the record of that.
    too_old = FERRITE_OUTCOME_TOO_OLD,
};

/// The result of txn_client::outcome().
struct outcome {
    commit_state state;
    /// Set if it was committed.
    std::optional<std::uint64_t> commit_ts;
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

/// A client for transactions. May be used from any thread.
class txn_client : public detail::watchable<txn_client> {
public:
    /// For snapshot(): reads the latest version of each key, which is not consistent across keys.
    static constexpr std::uint64_t latest = std::numeric_limits<std::uint64_t>::max();

    /// Connects; see raw_client::connect.
    static call<txn_client> connect(const std::string& endpoints, const std::string& options = {}) {
        return call<txn_client>::begin(
            [](detail::result_ptr result) { return txn_client(ferrite_result_take_txns(result.get())); },
            [&](auto... to) { ferrite_txns_connect(endpoints.c_str(), options.c_str(), to...); });
    }

    /// Returns a handle to the same client with a different deadline per call, also in its transactions.
    txn_client with_deadline(std::chrono::milliseconds deadline) const {
        return txn_client(ferrite_txns_with_deadline(handle_.get(), detail::millis(deadline)));
    }

    /// Returns the client's metrics in the Prometheus text format.
    std::string metrics() const { return detail::text(ferrite_txns_metrics(handle_.get())); }

    /// Ends the client's watches, and fails later calls on this object with kind::closed. Calls in flight continue.
    void close() { ferrite_txns_close(handle_.get()); }

    /// Begins a transaction. Options are a comma-separated list of `name=value`: `pessimistic`, `serializable`; see
    /// ferrite_client.h. In a pessimistic transaction, use get_for_update() to read keys that you will write.
    call<transaction> begin(const std::string& options = {}) const {
        return call<transaction>::begin(
            [](detail::result_ptr result) { return transaction(ferrite_result_take_txn(result.get())); },
            [&](auto... to) { ferrite_txns_begin(handle_.get(), options.c_str(), to...); });
    }
    /// Calls `function(transaction&)`, commits, and returns the function's value in a result<T>. After a conflict or a temporary
    /// failure, it calls the function again in a new transaction. At most one of them commits. The function should have no other
    /// effects, and must not commit or roll back. Options are those of ferrite_txns_run().
    ///
    /// This blocks, unless the function is a coroutine that returns task<T>. Then it returns task<result<T>>.
    ///
    /// The function fails by throwing, or by returning a result<T> with an error. That rolls the transaction back, and ends the
    /// run unless one of the transaction's calls had a retryable error. The error of `failed` is returned, and any other
    /// exception is rethrown. Only after kind::undetermined is the outcome unknown.
    template <class F>
    auto run(F function, const std::string& options = {}) const {
        auto first = call<transaction>::begin(
            [](detail::result_ptr result) { return transaction(ferrite_result_take_txn(result.get())); },
            [&](auto... to) { ferrite_txns_begin_run(handle_.get(), options.c_str(), to...); });
        using returns = std::decay_t<std::invoke_result_t<F&, transaction&>>;
        return detail::attempts<transaction>::run(std::move(first), std::move(function), std::type_identity<returns>{});
    }
    /// Commits all mutations if all checks hold, atomically and at most once. The checks see the state before the mutations. A
    /// key can have one mutation. A failed check is not an error. A counter that overflows or is not numeric is kind::refused.
    call<applied> apply(const std::vector<check>& checks, const std::vector<mutation>& mutations) const {
        std::vector<ferrite_check> conditions = detail::raw_items(checks);
        std::vector<ferrite_mutation> changes = detail::raw_items(mutations);
        return call<applied>::begin(detail::applied_of, [&](auto... to) {
            ferrite_txns_apply(handle_.get(), conditions.data(), conditions.size(), changes.data(), changes.size(), to...);
        });
    }
    /// Waits until the lock at `key` is free, and acquires it. Options are those of ferrite_txns_lock(), such as `ttl=30s,wait=0`.
    /// Others can read `value` with holder().
    call<lease> lock(bytes_view key, const std::string& options = {}, bytes_view value = {}) const {
        return call<lease>::begin(
            [](detail::result_ptr result) { return lease(ferrite_result_take_lease(result.get())); },
            [&](auto... to) { ferrite_txns_lock(handle_.get(), key.raw(), value.raw(), options.c_str(), to...); });
    }
    /// Returns the value of a lock's holder, unless the lock is free.
    call<std::optional<value>> holder(bytes_view key) const {
        return call<std::optional<value>>::begin(detail::optional_value,
                                                 [&](auto... to) { ferrite_txns_holder(handle_.get(), key.raw(), to...); });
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
    /// Creates a snapshot at `ts`, a timestamp from timestamp(). By default, the first read gets the timestamp.
    ferrite::snapshot snapshot(std::optional<std::uint64_t> ts = {}, read_from from = read_from::leader) const {
        return ferrite::snapshot(ferrite_txns_snapshot_from(handle_.get(), ts.value_or(0), static_cast<std::uint32_t>(from)));
    }
    /// Resolves old locks and advances the GC safe point. Returns the resulting safe point.
    call<std::uint64_t> gc(std::uint64_t safe_point) const {
        return call<std::uint64_t>::begin(detail::number, [&](auto... to) { ferrite_txns_gc(handle_.get(), safe_point, to...); });
    }
    /// Resolves the range's locks of transactions that started at or before `ts`. Returns the number of locks.
    call<std::uint64_t> resolve_locks(bytes_view start, bytes_view end, std::uint64_t ts) const {
        return call<std::uint64_t>::begin(detail::number, [&](auto... to) {
            ferrite_txns_resolve_locks(handle_.get(), start.raw(), end.raw(), ts, to...);
        });
    }

protected:
    explicit txn_client(ferrite_txns* handle) : handle_(handle) {}

    detail::unique<ferrite_txns, ferrite_txns_free> handle_;

private:
    friend watchable;
    void start_watch(auto... arguments) const { ferrite_txns_watch(handle_.get(), arguments...); }
};

}  // namespace ferrite

#endif

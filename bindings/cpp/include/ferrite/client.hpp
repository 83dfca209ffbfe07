// The client for raw keys, as a header-only wrapper of the C interface. For transactional keys, see <ferrite/database.hpp>.
//
// Each request starts immediately and returns a call<T>. get() blocks for its result<T>, and co_await suspends for it. A
// coroutine is resumed on a thread of the library and must not block there: get() fails instead. Arguments are copied before
// the function returns, so they need not outlive the call. Values, pairs and changes stay in the library's memory and are
// accessed through views, without copying.
#ifndef FERRITE_CLIENT_HPP
#define FERRITE_CLIENT_HPP

#include <ferrite/values.hpp>

namespace ferrite {

/// A raw (non-transactional) client. May be used from any thread.
class raw_client {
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
    /// Creates a scan of the keys that start with `prefix`.
    ferrite::scan scan_prefix(bytes_view prefix, scan_options options = {}) const {
        std::vector<std::uint8_t> buffer(prefix.size());
        bytes_view end(ferrite_prefix_range(prefix.raw(), buffer.data()).end);
        return scan({prefix, end, options.limit, options.reverse, options.keys_only});
    }
    /// Watches the keys from `start` inclusive to `end` exclusive (empty: no bound), with the options of ferrite_txns_watch().
    call<ferrite::watch> watch(bytes_view start, bytes_view end, const std::string& options = {}) const {
        return begin<ferrite::watch>(detail::take_watch, ferrite_raw_watch, start.raw(), end.raw(), options.c_str());
    }
    call<ferrite::watch> watch_prefix(bytes_view prefix, const std::string& options = {}) const {
        return watch(prefix, {}, "match=prefix," + options);
    }
    call<ferrite::watch> watch_key(bytes_view key, const std::string& options = {}) const {
        return watch(key, {}, "match=key," + options);
    }

private:
    explicit raw_client(ferrite_raw* handle) : handle_(handle) {}

    template <class T, class F, class... A>
    call<T> begin(typename call<T>::shape shape, F function, A... arguments) const {
        return call<T>::begin(shape, [&](auto... to) { function(handle_.get(), arguments..., to...); });
    }

    detail::unique<ferrite_raw, ferrite_raw_free> handle_;
};

}  // namespace ferrite

#endif

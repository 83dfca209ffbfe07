// The checks, mutations and results of atomic batches. Programs include <ferrite/database.hpp>.
#ifndef FERRITE_BATCH_HPP
#define FERRITE_BATCH_HPP

#include <ferrite/values.hpp>

namespace ferrite {

/// A condition on one key, for database::apply(). An expired key is absent. It copies its arguments.
class check {
public:
    static check exists(bytes_view key) { return check(FERRITE_CHECK_KIND_EXISTS, key, {}, 0); }
    static check absent(bytes_view key) { return check(FERRITE_CHECK_KIND_ABSENT, key, {}, 0); }
    /// The key has this value.
    static check value(bytes_view key, bytes_view expected) { return check(FERRITE_CHECK_KIND_VALUE, key, expected, 0); }
    /// The key exists, and has not been written since the entry with this commit timestamp.
    static check commit_ts(bytes_view key, std::uint64_t ts) { return check(FERRITE_CHECK_KIND_COMMIT_TS, key, {}, ts); }
    /// The key is a counter of at least `bound`. An absent key counts as 0.
    static check at_least(bytes_view key, std::int64_t bound) {
        return check(FERRITE_CHECK_KIND_AT_LEAST, key, std::to_string(bound), 0);
    }
    /// The key is a counter of at most `bound`. An absent key counts as 0.
    static check at_most(bytes_view key, std::int64_t bound) {
        return check(FERRITE_CHECK_KIND_AT_MOST, key, std::to_string(bound), 0);
    }

    ferrite_check raw() const { return {kind_, bytes_view(key_).raw(), bytes_view(value_).raw(), commit_ts_}; }

private:
    check(std::uint32_t code, bytes_view key, bytes_view expected, std::uint64_t ts)
        : kind_(code), key_(key.str()), value_(expected.str()), commit_ts_(ts) {}

    std::uint32_t kind_;
    std::string key_, value_;
    std::uint64_t commit_ts_;
};

/// A change of one key, for database::apply(). It copies its arguments.
///
/// A counter is a signed 64-bit integer in decimal digits. If its key is absent, add, min and max store their operand.
class mutation {
public:
    static mutation put(bytes_view key, bytes_view value) { return mutation(FERRITE_MUTATION_KIND_PUT, key, value, 0); }
    /// A put that keeps the expiry of an existing key. Like a counter, it takes a TTL only if the key is absent.
    static mutation put_keeping_ttl(bytes_view key, bytes_view value) {
        return mutation(FERRITE_MUTATION_KIND_PUT_KEEPING_TTL, key, value, 0);
    }
    static mutation remove(bytes_view key) { return mutation(FERRITE_MUTATION_KIND_DELETE, key, {}, 0); }
    /// Adds `amount`, which may be negative, to a counter.
    static mutation add(bytes_view key, std::int64_t amount) { return mutation(FERRITE_MUTATION_KIND_ADD, key, {}, amount); }
    /// Lowers a counter to `limit` if it is greater.
    static mutation min(bytes_view key, std::int64_t limit) { return mutation(FERRITE_MUTATION_KIND_MIN, key, {}, limit); }
    /// Raises a counter to `limit` if it is less.
    static mutation max(bytes_view key, std::int64_t limit) { return mutation(FERRITE_MUTATION_KIND_MAX, key, {}, limit); }

    /// Makes the value expire, as in txn::put(). A counter takes the TTL only when it is created.
    [[nodiscard]] mutation with_ttl(std::chrono::milliseconds ttl) && {
        ttl_ms_ = detail::life(ttl);
        return std::move(*this);
    }
    /// Like with_ttl(), with a time. Without one, the value does not expire.
    [[nodiscard]] mutation until(std::optional<time_ms> expires_at) && {
        expires_at_ = detail::unix_millis(expires_at);
        return std::move(*this);
    }

    ferrite_mutation raw() const {
        return {kind_, bytes_view(key_).raw(), bytes_view(value_).raw(), operand_, ttl_ms_, expires_at_};
    }

private:
    mutation(std::uint32_t code, bytes_view key, bytes_view value, std::int64_t operand)
        : kind_(code), key_(key.str()), value_(value.str()), operand_(operand) {}

    std::uint32_t kind_;
    std::string key_, value_;
    std::int64_t operand_;
    std::uint64_t ttl_ms_ = 0, expires_at_ = 0;
};

/// The result of database::apply().
struct committed {
    /// Without mutations, this is the timestamp at which the checks held.
    std::uint64_t commit_ts = 0;
    /// The new value for each add, min and max, in the order of the mutations.
    std::vector<std::int64_t> counters;
};

/// The result of database::try_apply().
struct applied {
    /// False if a check failed. Nothing was changed then.
    bool committed = false;
    /// Without mutations, this is the timestamp at which the checks held.
    std::uint64_t commit_ts = 0;
    /// The new value for each add, min and max, in the order of the mutations.
    std::vector<std::int64_t> counters;
    /// The position of the first check that failed.
    std::size_t failed_check = 0;
    /// What the key of that check held instead, unless it was absent.
    std::optional<entry> current;
};

namespace detail {

inline applied applied_of(result_ptr result) {
    applied batch;
    batch.committed = !ferrite_result_failed_check(result.get(), &batch.failed_check);
    ferrite_result_number(result.get(), &batch.commit_ts);
    std::size_t count = 0;
    const std::int64_t* first = ferrite_result_counters(result.get(), &count);
    batch.counters.assign(first, first + count);
    batch.current = optional_entry(std::move(result));
    return batch;
}

inline committed committed_of(result_ptr result) {
    applied batch = applied_of(std::move(result));
    return {batch.commit_ts, std::move(batch.counters)};
}

/// Converts checks or mutations for the C interface. The results point into `items`.
template <class T>
auto raw_items(const std::vector<T>& items) {
    std::vector<decltype(items.front().raw())> converted;
    converted.reserve(items.size());
    for (const T& item : items) {
        converted.push_back(item.raw());
    }
    return converted;
}

}  // namespace detail

}  // namespace ferrite

#endif

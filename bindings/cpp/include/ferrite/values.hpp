// The values that calls return, scans and watches. Programs include <ferrite/database.hpp>.
#ifndef FERRITE_VALUES_HPP
#define FERRITE_VALUES_HPP

#include <ferrite/call.hpp>

namespace ferrite {

/// A value that was read, in the library's memory.
class value {
public:
    value(detail::result_ptr result, ferrite_bytes bytes) : result_(std::move(result)), bytes_(bytes) {}

    bytes_view view() const { return bytes_; }
    operator std::string_view() const { return bytes_.text(); }
    std::string str() const { return bytes_.str(); }

private:
    detail::result_ptr result_;
    bytes_view bytes_;
};

/// One key and its value in a `pairs` object.
struct pair_view {
    bytes_view key;
    bytes_view value;
};

/// The pairs that a call read, in the library's memory.
class pairs {
public:
    explicit pairs(detail::result_ptr result) : result_(std::move(result)) {
        std::size_t count = 0;
        const ferrite_pair* first = ferrite_result_pairs(result_.get(), &count);
        pairs_ = {first, count};
    }

    std::size_t size() const { return pairs_.size(); }
    bool empty() const { return pairs_.empty(); }
    pair_view operator[](std::size_t at) const { return {bytes_view(pairs_[at].key), bytes_view(pairs_[at].value)}; }

    class iterator {
    public:
        using value_type = pair_view;
        using difference_type = std::ptrdiff_t;
        iterator() = default;
        explicit iterator(const ferrite_pair* at) : at_(at) {}
        pair_view operator*() const { return {bytes_view(at_->key), bytes_view(at_->value)}; }
        iterator& operator++() { return ++at_, *this; }
        iterator operator++(int) { return iterator(at_++); }
        bool operator==(const iterator&) const = default;

    private:
        const ferrite_pair* at_ = nullptr;
    };
    iterator begin() const { return iterator(pairs_.data()); }
    iterator end() const { return iterator(pairs_.data() + pairs_.size()); }

private:
    detail::result_ptr result_;
    std::span<const ferrite_pair> pairs_;
};

/// The outcome of a compare-and-swap.
struct swapped {
    bool done;
    /// The previous value, whether or not the swap succeeded.
    std::optional<ferrite::value> previous;
};

/// A key's remaining time to live (TTL).
struct lifetime {
    static constexpr std::chrono::seconds forever = std::chrono::seconds::max();
    /// Empty if the key does not exist.
    std::optional<std::chrono::seconds> left;
};

namespace detail {

inline done nothing(result_ptr) { return {}; }

inline std::optional<value> optional_value(result_ptr result) {
    if (ferrite_bytes bytes; ferrite_result_value(result.get(), &bytes)) {
        return value(std::move(result), bytes);
    }
    return std::nullopt;
}

inline std::string text(ferrite_result* result) {
    result_ptr owned(result);
    if (result != nullptr && ferrite_result_class(result) != FERRITE_CLASS_OK) {
        throw failed(error_of(result));
    }
    return optional_value(std::move(owned)).value().str();
}

inline pairs all_pairs(result_ptr result) { return pairs(std::move(result)); }

inline std::vector<entry> all_entries(result_ptr result) {
    std::size_t count = 0;
    const ferrite_entry* first = ferrite_result_entries(result.get(), &count);
    return std::vector<entry>(first, first + count);
}

inline std::optional<entry> optional_entry(result_ptr result) {
    std::size_t count = 0;
    const ferrite_entry* first = ferrite_result_entries(result.get(), &count);
    if (count == 0) {
        return std::nullopt;
    }
    return entry(*first);
}

inline swapped swap(result_ptr result) {
    bool done = ferrite_result_swapped(result.get());
    return {done, optional_value(std::move(result))};
}

inline lifetime ttl(result_ptr result) {
    std::uint64_t seconds = 0;
    switch (ferrite_result_ttl(result.get(), &seconds)) {
        case FERRITE_TTL_KIND_MISSING:
            return {std::nullopt};
        case FERRITE_TTL_KIND_FOREVER:
            return {lifetime::forever};
        default:
            return {std::chrono::seconds(seconds)};
    }
}

/// Converts a TTL for the C interface. There, 0 disables expiry, so a TTL that is not positive becomes 1 ms.
constexpr std::uint64_t life(std::optional<std::chrono::milliseconds> ttl) {
    return ttl ? static_cast<std::uint64_t>(std::max<std::chrono::milliseconds::rep>(1, ttl->count())) : 0;
}

/// Likewise converts an expiry.
constexpr std::uint64_t unix_millis(std::optional<time_ms> time) { return time ? life(time->time_since_epoch()) : 0; }

inline ferrite_checksum checksum(result_ptr result) {
    ferrite_checksum sum{};
    ferrite_result_checksum(result.get(), &sum);
    return sum;
}

inline std::optional<std::uint64_t> optional_number(result_ptr result) {
    if (std::uint64_t number; ferrite_result_number(result.get(), &number)) {
        return number;
    }
    return std::nullopt;
}

inline std::uint64_t number(result_ptr result) { return optional_number(std::move(result)).value_or(0); }

inline std::vector<ferrite_bytes> raw(std::span<const bytes_view> keys) {
    std::vector<ferrite_bytes> raw;
    raw.reserve(keys.size());
    for (const bytes_view& key : keys) {
        raw.push_back(key.raw());
    }
    return raw;
}

inline std::vector<ferrite_pair> raw(std::span<const pair_view> pairs) {
    std::vector<ferrite_pair> raw;
    raw.reserve(pairs.size());
    for (const pair_view& pair : pairs) {
        raw.push_back({pair.key.raw(), pair.value.raw()});
    }
    return raw;
}

}  // namespace detail

/// The range and options of a scan: from `start` inclusive to `end` exclusive (empty: no bound).
struct range {
    bytes_view start{};
    bytes_view end{};
    /// The maximum number of pairs.
    std::optional<std::uint64_t> limit{};
    bool reverse = false;
    /// Returns keys with empty values.
    bool keys_only = false;

    /// The result points into this object.
    ferrite_range raw() const { return {start.raw(), end.raw(), limit ? &*limit : nullptr, reverse, keys_only}; }
};

/// The options of a prefix scan; see `range`.
struct scan_options {
    std::optional<std::uint64_t> limit{};
    bool reverse = false;
    bool keys_only = false;
};

/// A scan in progress, read page by page.
template <class Page, Page (*PageOf)(detail::result_ptr)>
class basic_scan {
public:
    explicit basic_scan(ferrite_scan* handle) : handle_(handle) {}

    /// Reads up to `pairs_max` pairs, or about 1 MiB if it is 0. The page is empty at the end. After an error or cancellation,
    /// the next call resumes at the same position. After an interrupted for_each(), it skips the rest of that page. If a call is
    /// destroyed before its result is retrieved, the next call gets its page, whatever its own `pairs_max`.
    call<Page> next(std::size_t pairs_max = 0) {
        return call<Page>::resume(orphans_, PageOf, [&](auto... to) { ferrite_scan_next(handle_.get(), pairs_max, to...); });
    }

    /// Blocks and passes each pair to `take` until it returns false. Another call resumes the scan, also after an error or
    /// exception.
    template <class F>
    result<done> for_each(F&& take) {
        for (;;) {
            while (taken_ < page_.size()) {
                if (!take(page_[taken_++])) {
                    return done{};
                }
            }
            result<Page> page = next().get();
            if (!page) {
                return page.error();
            }
            if (page->empty()) {
                return done{};
            }
            page_ = *std::move(page);
            taken_ = 0;
        }
    }

private:
    detail::unique<ferrite_scan, ferrite_scan_free> handle_;
    std::shared_ptr<detail::orphans> orphans_ = std::make_shared<detail::orphans>();
    /// The last page that for_each() read, and the number of its pairs that were delivered.
    Page page_ = PageOf(nullptr);
    std::size_t taken_ = 0;
};

/// A scan of pairs.
class scan : public basic_scan<pairs, detail::all_pairs> {
public:
    using basic_scan::basic_scan;
};

/// A scan of entries.
using entry_scan = basic_scan<std::vector<entry>, detail::all_entries>;

/// The kind of a change.
enum class change_kind : std::uint8_t {
    put = FERRITE_CHANGE_KIND_PUT,
    remove = FERRITE_CHANGE_KIND_DELETE,
    /// All keys from `key` up to `end_key` were deleted.
    remove_range = FERRITE_CHANGE_KIND_DELETE_RANGE,
    /// An import or a restore wrote keys from `key` up to `end_key` in bulk. Read that range again.
    ingest = FERRITE_CHANGE_KIND_INGEST,
};

/// One change within a change_batch.
struct change_view {
    change_kind kind;
    /// The key, or the start of the range.
    bytes_view key;
    /// The first key after the range; empty for no bound, and for a single key.
    bytes_view end_key;
    bytes_view value;
    /// Set if the watch has the option `old-values` and the key had a value.
    std::optional<bytes_view> old_value;
    /// When the change was committed; in a snapshot, when the value was.
    std::uint64_t commit_ts;
    /// Identifies the transaction.
    std::uint64_t start_ts;
    /// When the value expires.
    std::optional<time_ms> expires_at;
    /// Whether this is the delete of a key that had expired.
    bool is_expiry;

    explicit change_view(const ferrite_change& change)
        : kind(static_cast<change_kind>(change.kind)), key(change.key), end_key(change.end_key), value(change.value),
          commit_ts(change.commit_ts), start_ts(change.start_ts), expires_at(detail::expiry_of(change.expires_at_ms)),
          is_expiry(change.is_expiry) {
        if (change.has_old_value) {
            old_value = bytes_view(change.old_value);
        }
    }
};

/// Whole transactions in commit order, in the library's memory. A batch without changes reports progress.
class change_batch {
public:
    explicit change_batch(detail::result_ptr result) : result_(std::move(result)) {
        std::size_t count = 0;
        const ferrite_change* first = ferrite_result_changes(result_.get(), &count);
        changes_ = std::vector<change_view>(first, first + count);
        ferrite_result_number(result_.get(), &checkpoint_ts_);
    }

    /// Pass it as the option `after` to resume. Of the batches of a snapshot, only the last has one.
    std::optional<std::string> checkpoint() const { return detail::optional_text(ferrite_result_checkpoint(result_.get())); }
    /// Every change up to this timestamp has been delivered. It is 0 if there is no checkpoint.
    std::uint64_t checkpoint_ts() const { return checkpoint_ts_; }
    /// Whether these are initial values.
    bool is_snapshot() const { return ferrite_result_is_snapshot(result_.get()); }
    std::size_t size() const { return changes_.size(); }
    bool empty() const { return changes_.empty(); }
    const change_view& operator[](std::size_t at) const { return changes_[at]; }
    auto begin() const { return changes_.begin(); }
    auto end() const { return changes_.end(); }

private:
    detail::result_ptr result_;
    std::vector<change_view> changes_;
    std::uint64_t checkpoint_ts_ = 0;
};

/// The changes of a range, without gaps or duplicates. Destroying it or closing its client ends the watch, and fails a
/// pending read with kind::closed.
class watch {
public:
    explicit watch(ferrite_result* opened)
        : start_(detail::optional_text(ferrite_result_checkpoint(opened))), handle_(ferrite_result_take_watch(opened)) {}

    /// The checkpoint before the first batch, unless a snapshot comes first.
    const std::optional<std::string>& start() const { return start_; }
    /// The timestamp of start(), or 0.
    std::uint64_t start_ts() const { return ferrite_watch_start(handle_.get()); }

    /// Waits for the next batch, without a deadline. Cancelling or destroying the call loses nothing.
    /// Any error but kind::cancelled ends the watch.
    call<change_batch> next() {
        return call<change_batch>::resume(orphans_, [](detail::result_ptr result) { return change_batch(std::move(result)); },
                                          [&](auto... to) { ferrite_watch_next(handle_.get(), to...); });
    }

    /// Blocks and passes each batch to `take` until it returns false.
    template <class F>
    result<done> for_each(F&& take) {
        for (;;) {
            result<change_batch> batch = next().get();
            if (!batch) {
                return batch.error();
            }
            if (!take(*batch)) {
                return done{};
            }
        }
    }

private:
    std::optional<std::string> start_;
    detail::unique<ferrite_watch, ferrite_watch_free> handle_;
    std::shared_ptr<detail::orphans> orphans_ = std::make_shared<detail::orphans>();
};

namespace detail {

inline watch take_watch(result_ptr result) { return watch(result.get()); }

}  // namespace detail

}  // namespace ferrite

#endif

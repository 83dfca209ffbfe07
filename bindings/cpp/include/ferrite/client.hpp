// The C++20 client for Ferrite and TiKV. It is a header-only wrapper of the C interface (ferrite_client.h).
//
// Each request starts immediately and returns a call<T>. get() blocks for its result<T>, and co_await suspends for it. A
// coroutine is resumed on a thread of the library and must not block there: get() fails instead. Arguments are copied before
// the function returns, so they need not outlive the call. Results stay in the library's memory and are accessed through views,
// without copying.
#ifndef FERRITE_CLIENT_HPP
#define FERRITE_CLIENT_HPP

#include <ferrite_client.h>

#include <algorithm>
#include <atomic>
#include <chrono>
#include <coroutine>
#include <cstddef>
#include <cstdint>
#include <deque>
#include <exception>
#include <limits>
#include <memory>
#include <mutex>
#include <optional>
#include <span>
#include <stdexcept>
#include <string>
#include <string_view>
#include <utility>
#include <variant>
#include <vector>

namespace ferrite {

/// Borrowed bytes, which may contain zeros. Converts from a string_view, a string or a span of bytes.
class bytes_view {
public:
    bytes_view() = default;
    bytes_view(std::string_view text) : data_(text.data()), size_(text.size()) {}
    bytes_view(const std::string& text) : bytes_view(std::string_view(text)) {}
    bytes_view(const char* text) : bytes_view(std::string_view(text)) {}
    bytes_view(std::span<const std::byte> bytes)
        : data_(reinterpret_cast<const char*>(bytes.data())), size_(bytes.size()) {}
    explicit bytes_view(ferrite_bytes bytes) : data_(reinterpret_cast<const char*>(bytes.data)), size_(bytes.len) {}

    std::string_view text() const { return {data_, size_}; }
    std::span<const std::byte> bytes() const { return {reinterpret_cast<const std::byte*>(data_), size_}; }
    operator std::string_view() const { return text(); }
    std::size_t size() const { return size_; }
    bool empty() const { return size_ == 0; }
    std::string str() const { return std::string(text()); }
    ferrite_bytes raw() const { return {reinterpret_cast<const std::uint8_t*>(data_), size_}; }

    friend bool operator==(bytes_view a, bytes_view b) { return a.text() == b.text(); }

private:
    const char* data_ = nullptr;
    std::size_t size_ = 0;
};

/// Error kinds. Their names are the same in every language.
enum class kind : std::uint8_t {
    retryable = FERRITE_CLASS_RETRYABLE,
    deadline = FERRITE_CLASS_DEADLINE,
    conflict = FERRITE_CLASS_CONFLICT,
    locked = FERRITE_CLASS_LOCKED,
    deadlock = FERRITE_CLASS_DEADLOCK,
    aborted = FERRITE_CLASS_ABORTED,
    exists = FERRITE_CLASS_EXISTS,
    undetermined = FERRITE_CLASS_UNDETERMINED,
    not_found = FERRITE_CLASS_NOT_FOUND,
    configuration = FERRITE_CLASS_CONFIGURATION,
    refused = FERRITE_CLASS_REFUSED,
    cancelled = FERRITE_CLASS_CANCELLED,
    closed = FERRITE_CLASS_CLOSED,
    internal = FERRITE_CLASS_INTERNAL,
    too_old = FERRITE_CLASS_TOO_OLD,
};

/// Why a call failed.
struct error {
    ferrite::kind kind = ferrite::kind::internal;
    std::string message;
    /// Advice on how to handle the error.
    std::string hint;
    /// Whether the call can be retried. A transaction must be retried from its beginning.
    bool retryable = false;
    /// The key that caused the error, if any.
    std::optional<std::string> key;

    std::string_view name() const { return ferrite_class_name(static_cast<std::uint32_t>(kind)); }
};

/// The exception that result<T>::value() throws.
class failed : public std::runtime_error {
public:
    explicit failed(ferrite::error error)
        : std::runtime_error(error.message + " (hint: " + error.hint + ")"), error_(std::move(error)) {}
    const ferrite::error& error() const { return error_; }

private:
    ferrite::error error_;
};

/// A value or an error, like C++23's std::expected.
template <class T>
class [[nodiscard]] result {
public:
    result(T value) : content_(std::in_place_index<0>, std::move(value)) {}
    result(ferrite::error error) : content_(std::in_place_index<1>, std::move(error)) {}

    bool has_value() const { return content_.index() == 0; }
    explicit operator bool() const { return has_value(); }

    /// Returns the value, or throws `failed`.
    T& value() & { return check(), std::get<0>(content_); }
    const T& value() const& { return check(), std::get<0>(content_); }
    /// Returns by value, like `error` below, so that a range-for over a temporary result does not dangle.
    T value() && { return check(), std::get<0>(std::move(content_)); }
    /// Requires a value.
    T& operator*() & { return std::get<0>(content_); }
    T operator*() && { return std::get<0>(std::move(content_)); }
    T* operator->() { return &std::get<0>(content_); }
    /// Requires an error.
    const ferrite::error& error() const& { return std::get<1>(content_); }
    ferrite::error error() && { return std::get<1>(std::move(content_)); }

private:
    void check() const {
        if (!has_value()) {
            throw failed(std::get<1>(content_));
        }
    }

    std::variant<T, ferrite::error> content_;
};

/// The value of calls that return nothing.
using done = std::monostate;

namespace detail {

struct free_result {
    void operator()(ferrite_result* result) const { ferrite_result_free(result); }
};
using result_ptr = std::unique_ptr<ferrite_result, free_result>;

/// A deleter that calls a function of the library.
template <class H, void (*F)(H*)>
struct freed {
    void operator()(H* handle) const { F(handle); }
};
template <class H, void (*F)(H*)>
using unique = std::unique_ptr<H, freed<H, F>>;

/// Converts a duration to milliseconds. A negative one becomes 0.
inline std::uint64_t millis(std::chrono::milliseconds time) { return time.count() < 0 ? 0 : static_cast<std::uint64_t>(time.count()); }

inline ferrite::error error_of(const ferrite_result* result) {
    ferrite::error error;
    error.kind = static_cast<ferrite::kind>(ferrite_result_class(result));
    error.message = ferrite_result_message(result);
    error.hint = ferrite_result_hint(result);
    error.retryable = ferrite_result_retryable(result);
    if (ferrite_bytes key; ferrite_result_key(result, &key)) {
        error.key = bytes_view(key).str();
    }
    return error;
}

/// The state that the library's callback shares with the caller. While the call is in flight, `word` is null or the address of
/// the waiting coroutine. It is `this` after the call has completed or the caller has destroyed it.
struct state {
    std::atomic<void*> word{nullptr};
    std::atomic<int> owners{2};
    std::atomic<bool> is_cancelled{false};
    ferrite_result* result = nullptr;
    ferrite_call* call = nullptr;

    void release() {
        if (owners.fetch_sub(1, std::memory_order_acq_rel) == 1) {
            ferrite_result_free(result);
            ferrite_call_free(call);
            delete this;
        }
    }

    static void end(void* user, ferrite_result* result) {
        auto* self = static_cast<state*>(user);
        self->result = result;
        void* waiting = self->word.exchange(self, std::memory_order_acq_rel);
        self->word.notify_all();
        if (waiting != nullptr && waiting != self) {
            std::coroutine_handle<>::from_address(waiting).resume();
        }
        self->release();
    }
};

/// The reads of a scan or watch that were destroyed before their results were retrieved. The next reads adopt them, so that no
/// page or batch is lost.
class orphans {
public:
    ~orphans() {
        for (state* read : reads_) {
            read->release();
        }
    }

    void add(state* read) {
        // A coroutine that is destroyed while it waits must not be resumed.
        for (void* word = read->word.load(std::memory_order_acquire); word != read;) {
            if (read->word.compare_exchange_weak(word, nullptr, std::memory_order_acq_rel)) {
                break;
            }
        }
        std::lock_guard lock(guard_);
        reads_.push_back(read);
    }

    /// Returns the oldest read that may have data, or null.
    state* take() {
        std::lock_guard lock(guard_);
        while (!reads_.empty()) {
            state* read = reads_.front();
            reads_.pop_front();
            if (read->is_cancelled && !ferrite_is_library_thread()) {
                // It completes promptly, either with data or as cancelled.
                read->word.wait(nullptr, std::memory_order_acquire);
            }
            if (read->word.load(std::memory_order_acquire) != read || ferrite_result_class(read->result) == FERRITE_CLASS_OK) {
                return read;
            }
            read->release();
        }
        return nullptr;
    }

private:
    std::mutex guard_;
    std::deque<state*> reads_;
};

/// Blocks until `word` is set. Returns an error instead if that would block a library thread, which may be the only one that can
/// set it.
inline std::optional<ferrite::error> wait_for(const std::atomic<void*>& word) {
    if (word.load(std::memory_order_acquire) == nullptr && ferrite_is_library_thread()) {
        ferrite::error error;
        error.message = "get() was called on the library's own thread, where blocking would stop all calls";
        error.hint = "use co_await in a coroutine; the call continues, and a write may be applied";
        return error;
    }
    word.wait(nullptr, std::memory_order_acquire);
    return std::nullopt;
}

}  // namespace detail

/// A call in flight. If it is destroyed, the request continues and its result is discarded. The next read of a scan or watch
/// then gets that result, and a transaction whose write failed cannot commit.
template <class T>
class [[nodiscard]] call {
public:
    using shape = T (*)(detail::result_ptr);

    call(call&& other) noexcept
        : state_(std::exchange(other.state_, nullptr)), shape_(other.shape_), orphans_(std::move(other.orphans_)) {}
    call& operator=(call&& other) noexcept {
        std::swap(state_, other.state_);
        std::swap(shape_, other.shape_);
        std::swap(orphans_, other.orphans_);
        return *this;
    }
    ~call() {
        if (orphans_ != nullptr) {
            orphans_->add(state_);
        } else if (state_ != nullptr) {
            // A coroutine that is destroyed while it waits must not be resumed.
            state_->word.store(state_, std::memory_order_release);
            state_->release();
        }
    }

    /// Cancels the call with kind::cancelled, unless it has completed. A cancelled raw write or commit may or may not be
    /// applied. A cancelled write or lock of a transaction fails its commit.
    void cancel() const {
        state_->is_cancelled = true;
        ferrite_call_cancel(state_->call);
    }

    /// Blocks until the call completes. Call it at most once. On a library thread, it returns an error instead of blocking.
    result<T> get() {
        if (auto error = detail::wait_for(state_->word)) {
            return *std::move(error);
        }
        return take();
    }

    bool await_ready() const noexcept { return state_->word.load(std::memory_order_acquire) != nullptr; }
    bool await_suspend(std::coroutine_handle<> waiting) noexcept {
        void* none = nullptr;
        return state_->word.compare_exchange_strong(none, waiting.address(), std::memory_order_acq_rel);
    }
    result<T> await_resume() { return take(); }

    /// Starts a call. `start(done, user, call)` must pass its arguments to a function of the C interface.
    template <class F>
    static call begin(shape shape, F&& start) {
        auto* state = new detail::state;
        start(&detail::state::end, state, &state->call);
        return call(state, shape);
    }

    /// Like begin(), for the read of a scan or watch. It continues an abandoned read if there is one.
    template <class F>
    static call resume(const std::shared_ptr<detail::orphans>& orphans, shape shape, F&& start) {
        detail::state* orphan = orphans == nullptr ? nullptr : orphans->take();
        call read = orphan == nullptr ? begin(shape, start) : call(orphan, shape);
        read.orphans_ = orphans;
        return read;
    }

private:
    call(detail::state* state, shape shape) : state_(state), shape_(shape) {}

    result<T> take() {
        orphans_.reset();
        detail::result_ptr ended(std::exchange(state_->result, nullptr));
        if (ended == nullptr) {
            ferrite::error taken;
            taken.kind = kind::closed;
            taken.message = "the result of this call was already retrieved";
            taken.hint = "keep the value that get() or co_await returned";
            return taken;
        }
        if (ferrite_result_class(ended.get()) != FERRITE_CLASS_OK) {
            return detail::error_of(ended.get());
        }
        return shape_(std::move(ended));
    }

    detail::state* state_;
    shape shape_;
    /// Set for the read of a scan or watch, until its result is retrieved.
    std::shared_ptr<detail::orphans> orphans_;
};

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
    /// The maximum number of pairs; 0 for all.
    std::uint64_t limit = 0;
    bool reverse = false;
    /// Returns keys with empty values.
    bool keys_only = false;

    ferrite_range raw() const { return {start.raw(), end.raw(), limit, reverse, keys_only}; }
};

/// The options of a prefix scan; see `range`.
struct scan_options {
    std::uint64_t limit = 0;
    bool reverse = false;
    bool keys_only = false;
};

/// A scan in progress, read page by page.
class scan {
public:
    explicit scan(ferrite_scan* handle) : handle_(handle) {}

    /// Reads up to `pairs_max` pairs, or about 1 MiB if it is 0. The page is empty at the end. After an error or cancellation,
    /// the next call resumes at the same position. After an interrupted for_each(), it skips the rest of that page. If a call is
    /// destroyed before its result is retrieved, the next call gets its page, whatever its own `pairs_max`.
    call<pairs> next(std::size_t pairs_max = 0) {
        return call<pairs>::resume(orphans_, detail::all_pairs,
                                   [&](auto... to) { ferrite_scan_next(handle_.get(), pairs_max, to...); });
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
            result<pairs> page = next().get();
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
    pairs page_{nullptr};
    std::size_t taken_ = 0;
};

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
    std::uint64_t commit_ts;
    /// Identifies the transaction.
    std::uint64_t start_ts;
    /// When a raw value expires.
    std::optional<std::chrono::sys_seconds> expires_at;

    explicit change_view(const ferrite_change& change)
        : kind(static_cast<change_kind>(change.kind)), key(change.key), end_key(change.end_key), value(change.value),
          commit_ts(change.commit_ts), start_ts(change.start_ts) {
        if (change.has_old_value) {
            old_value = bytes_view(change.old_value);
        }
        if (change.expires_at != 0) {
            expires_at = std::chrono::sys_seconds(std::chrono::seconds(change.expires_at));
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
        ferrite_result_number(result_.get(), &checkpoint_);
    }

    /// Every change up to this timestamp has been delivered. Pass it as the option `after` to resume.
    std::uint64_t checkpoint() const { return checkpoint_; }
    /// Whether these are initial values. The checkpoint is 0 in all such batches but the last.
    bool is_snapshot() const { return ferrite_result_is_snapshot(result_.get()); }
    std::size_t size() const { return changes_.size(); }
    bool empty() const { return changes_.empty(); }
    const change_view& operator[](std::size_t at) const { return changes_[at]; }
    auto begin() const { return changes_.begin(); }
    auto end() const { return changes_.end(); }

private:
    detail::result_ptr result_;
    std::vector<change_view> changes_;
    std::uint64_t checkpoint_ = 0;
};

/// The changes of a range, without gaps or duplicates. Destroying it or closing its client ends the watch, and fails a
/// pending read with kind::closed.
class watch {
public:
    explicit watch(ferrite_watch* handle) : handle_(handle) {}

    /// The checkpoint before the first batch: the start timestamp, or 0 if a snapshot comes first.
    std::uint64_t start() const { return ferrite_watch_start(handle_.get()); }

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
    detail::unique<ferrite_watch, ferrite_watch_free> handle_;
    std::shared_ptr<detail::orphans> orphans_ = std::make_shared<detail::orphans>();
};

namespace detail {

/// The ways to start a watch, which both clients offer. Options are a comma-separated list of `name=value`, such as `snapshot`
/// or `after=CHECKPOINT`; see ferrite_txns_watch() in ferrite_client.h.
template <class Client>
class watchable {
public:
    /// Watches the keys from `start` inclusive to `end` exclusive (empty: no bound).
    call<ferrite::watch> watch(bytes_view start, bytes_view end, const std::string& options = {}) const {
        return call<ferrite::watch>::begin(
            [](result_ptr result) { return ferrite::watch(ferrite_result_take_watch(result.get())); },
            [&](auto... to) { static_cast<const Client*>(this)->start_watch(start.raw(), end.raw(), options.c_str(), to...); });
    }
    call<ferrite::watch> watch_prefix(bytes_view prefix, const std::string& options = {}) const {
        return watch(prefix, {}, "match=prefix," + options);
    }
    call<ferrite::watch> watch_key(bytes_view key, const std::string& options = {}) const {
        return watch(key, {}, "match=key," + options);
    }
};

/// Adds prefix scans to a class that has scan().
template <class Source>
class scannable {
public:
    /// Creates a scan of the keys that start with `prefix`.
    ferrite::scan scan_prefix(bytes_view prefix, scan_options options = {}) const {
        std::vector<std::uint8_t> buffer(prefix.size());
        bytes_view end(ferrite_prefix_range(prefix.raw(), buffer.data()).end);
        return static_cast<const Source*>(this)->scan({prefix, end, options.limit, options.reverse, options.keys_only});
    }
};

}  // namespace detail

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

private:
    detail::unique<ferrite_snapshot, ferrite_snapshot_free> handle_;
};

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
    /// Locks a key and reads it. A pessimistic transaction reads the latest value.
    call<std::optional<value>> get_for_update(bytes_view key) { return read(ferrite_txn_get_for_update, key); }
    call<pairs> batch_get(std::span<const bytes_view> keys) const { return read(ferrite_txn_batch_get, keys); }
    call<pairs> batch_get_for_update(std::span<const bytes_view> keys) { return read(ferrite_txn_batch_get_for_update, keys); }
    /// Sets a key. A pessimistic transaction locks it now, as with all writes.
    call<done> put(bytes_view key, bytes_view value) { return write(ferrite_txn_put, key.raw(), value.raw()); }
    call<done> batch_put(std::span<const pair_view> pairs) {
        auto raw = detail::raw(pairs);
        return write(ferrite_txn_batch_put, raw.data(), raw.size());
    }
    /// Sets a key that must not exist. Otherwise this call or the commit fails with kind::exists.
    call<done> insert(bytes_view key, bytes_view value) { return write(ferrite_txn_insert, key.raw(), value.raw()); }
    call<done> remove(bytes_view key) { return write(ferrite_txn_delete, key.raw()); }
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

    /// Begins a transaction. Options are a comma-separated list of `name=value`: `pessimistic`, `lock-wait=50ms`; see
    /// ferrite_client.h. In a pessimistic transaction, use get_for_update() to read keys that you will write.
    call<transaction> begin(const std::string& options = {}) const {
        return call<transaction>::begin(
            [](detail::result_ptr result) { return transaction(ferrite_result_take_txn(result.get())); },
            [&](auto... to) { ferrite_txns_begin(handle_.get(), options.c_str(), to...); });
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

private:
    friend watchable;
    explicit txn_client(ferrite_txns* handle) : handle_(handle) {}
    void start_watch(auto... arguments) const { ferrite_txns_watch(handle_.get(), arguments...); }

    detail::unique<ferrite_txns, ferrite_txns_free> handle_;
};

/// A coroutine that starts immediately. Wait for it with `get()`, which blocks, or with `co_await`.
template <class T>
class [[nodiscard]] task {
public:
    struct promise_type {
        std::optional<T> value;
        std::exception_ptr thrown;
        /// Has the same meaning as detail::state::word.
        std::atomic<void*> word{nullptr};
        std::atomic<int> owners{2};

        task get_return_object() { return task(std::coroutine_handle<promise_type>::from_promise(*this)); }
        std::suspend_never initial_suspend() noexcept { return {}; }
        auto final_suspend() noexcept {
            struct last {
                bool await_ready() noexcept { return false; }
                void await_suspend(std::coroutine_handle<promise_type> self) noexcept { self.promise().end(); }
                void await_resume() noexcept {}
            };
            return last{};
        }
        void return_value(T returned) { value.emplace(std::move(returned)); }
        void unhandled_exception() { thrown = std::current_exception(); }

        void end() noexcept {
            void* waiting = word.exchange(this, std::memory_order_acq_rel);
            word.notify_all();
            if (waiting != nullptr && waiting != this) {
                std::coroutine_handle<>::from_address(waiting).resume();
            }
            release();
        }
        void release() noexcept {
            if (owners.fetch_sub(1, std::memory_order_acq_rel) == 1) {
                std::coroutine_handle<promise_type>::from_promise(*this).destroy();
            }
        }
    };

    task(task&& other) noexcept : self_(std::exchange(other.self_, {})) {}
    task& operator=(task&& other) noexcept { return std::swap(self_, other.self_), *this; }
    ~task() {
        if (self_) {
            self_.promise().word.store(&self_.promise(), std::memory_order_release);
            self_.promise().release();
        }
    }

    /// Blocks until the coroutine has ended; rethrows its exception. Call it at most once. On a library thread, it throws `failed`
    /// instead of blocking.
    T get() {
        if (auto error = detail::wait_for(self_.promise().word)) {
            throw failed(*std::move(error));
        }
        return take();
    }

    bool await_ready() const noexcept { return self_.promise().word.load(std::memory_order_acquire) != nullptr; }
    bool await_suspend(std::coroutine_handle<> waiting) noexcept {
        void* none = nullptr;
        return self_.promise().word.compare_exchange_strong(none, waiting.address(), std::memory_order_acq_rel);
    }
    T await_resume() { return take(); }

private:
    explicit task(std::coroutine_handle<promise_type> self) : self_(self) {}

    T take() {
        if (self_.promise().thrown) {
            std::rethrow_exception(self_.promise().thrown);
        }
        return std::move(*self_.promise().value);
    }

    std::coroutine_handle<promise_type> self_;
};

}  // namespace ferrite

#endif

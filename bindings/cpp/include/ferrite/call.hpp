// Errors, results, calls and coroutines. Programs include <ferrite/database.hpp>.
#ifndef FERRITE_CALL_HPP
#define FERRITE_CALL_HPP

#include <ferrite_client.h>

#include <algorithm>
#include <atomic>
#include <chrono>
#include <coroutine>
#include <cstddef>
#include <cstdint>
#include <deque>
#include <exception>
#include <functional>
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

using time_ms = std::chrono::sys_time<std::chrono::milliseconds>;

namespace detail {

/// Converts an expiry of the C interface, where 0 means never.
inline std::optional<time_ms> expiry_of(std::uint64_t time) {
    return time == 0 ? std::nullopt : std::optional(time_ms(std::chrono::milliseconds(time)));
}

}  // namespace detail

/// A copy of a key, its value and the value's metadata.
struct entry {
    std::string key;
    std::string value;
    /// When the value was committed; 0 for a transaction's own write.
    std::uint64_t commit_ts;
    std::optional<time_ms> expires_at;

    explicit entry(const ferrite_entry& raw)
        : key(bytes_view(raw.key).str()), value(bytes_view(raw.value).str()), commit_ts(raw.commit_ts),
          expires_at(detail::expiry_of(raw.expires_at_ms)) {}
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
    lease_lost = FERRITE_CLASS_LEASE_LOST,
    check_failed = FERRITE_CLASS_CHECK_FAILED,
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
    /// Identifies an undetermined commit or batch, for database::outcome().
    std::optional<std::string> token;
    /// A code such as `conflict` or `no_grant`, or empty. Unlike the message, it never changes.
    std::string reason{};
    /// For kind::check_failed: the position of the first check that failed, and what its key held instead.
    std::size_t failed_check = 0;
    std::optional<entry> current{};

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

/// The exception for a transaction that has lost a race with another one.
class conflict_error : public failed {
public:
    using failed::failed;
};

/// A value or an error. Unlike std::expected, it throws the error as `failed`.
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
        if (has_value()) {
            return;
        }
        if (error().kind == kind::conflict) {
            throw conflict_error(error());
        }
        throw failed(error());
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

/// Lets one wrapper pass the handle of another to the C interface.
struct access {
    static auto* handle(const auto& wrapper) { return wrapper.handle_.get(); }
};

/// Converts a duration to milliseconds. A negative one becomes 0.
inline std::uint64_t millis(std::chrono::milliseconds time) { return time.count() < 0 ? 0 : static_cast<std::uint64_t>(time.count()); }

inline std::optional<std::string> optional_text(const char* text) {
    return text == nullptr ? std::nullopt : std::optional<std::string>(text);
}

inline ferrite::error error_of(const ferrite_result* result) {
    ferrite::error error;
    error.kind = static_cast<ferrite::kind>(ferrite_result_class(result));
    error.message = ferrite_result_message(result);
    error.hint = ferrite_result_hint(result);
    error.retryable = ferrite_result_retryable(result);
    if (ferrite_bytes key; ferrite_result_key(result, &key)) {
        error.key = bytes_view(key).str();
    }
    error.token = optional_text(ferrite_result_token(result));
    error.reason = optional_text(ferrite_result_reason(result)).value_or("");
    std::size_t count = 0;
    const ferrite_entry* current = ferrite_result_entries(result, &count);
    if (ferrite_result_failed_check(result, &error.failed_check) && count > 0) {
        error.current.emplace(*current);
    }
    return error;
}

/// The state that the library's callback shares with the caller. While the call is in flight, `word` is null or the address of
/// the waiting coroutine. It is `this` after the call has completed or the caller has destroyed it.
///
/// A call gets its callback only if it needs one, because a thread that blocks can complete it without the library's thread.
struct state {
    std::atomic<void*> word{nullptr};
    std::atomic<int> owners{1};
    std::atomic<bool> is_cancelled{false};
    bool has_callback = false;
    ferrite_result* result = nullptr;
    ferrite_call* call = nullptr;

    void release() {
        if (owners.fetch_sub(1, std::memory_order_acq_rel) == 1) {
            ferrite_result_free(result);
            ferrite_call_free(call);
            delete this;
        }
    }

    /// Returns true if the call has completed. Unless it has a callback, `may_block` waits for that.
    bool is_done(bool may_block = false) {
        if (!has_callback && word.load(std::memory_order_relaxed) == nullptr) {
            result = may_block ? ferrite_call_wait(call) : ferrite_call_poll(call);
            word.store(result == nullptr ? nullptr : this, std::memory_order_relaxed);
        }
        return word.load(std::memory_order_acquire) != nullptr;
    }

    void need_callback() {
        if (!is_done() && !std::exchange(has_callback, true)) {
            owners.fetch_add(1, std::memory_order_relaxed);
            ferrite_call_notify(call, &end, this);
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
        read->need_callback();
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
        : state_(std::exchange(other.state_, nullptr)), shape_(other.shape_), orphans_(std::move(other.orphans_)),
          on_end_(std::exchange(other.on_end_, nullptr)) {}
    call& operator=(call&& other) noexcept {
        std::swap(state_, other.state_);
        std::swap(shape_, other.shape_);
        std::swap(orphans_, other.orphans_);
        std::swap(on_end_, other.on_end_);
        return *this;
    }
    ~call() {
        end(false);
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
        state_->is_done(!ferrite_is_library_thread());
        if (auto error = detail::wait_for(state_->word)) {
            return *std::move(error);
        }
        return take();
    }

    bool await_ready() const noexcept { return state_->is_done(); }
    bool await_suspend(std::coroutine_handle<> waiting) noexcept {
        state_->need_callback();
        void* none = nullptr;
        return state_->word.compare_exchange_strong(none, waiting.address(), std::memory_order_acq_rel);
    }
    result<T> await_resume() { return take(); }

    /// Starts a call. `start(done, user, call)` must pass its arguments to a function of the C interface.
    template <class F>
    static call begin(shape shape, F&& start) {
        auto* state = new detail::state;
        start(nullptr, nullptr, &state->call);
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

    /// Calls `observer` once: with true when the result is retrieved, or with false when the call is destroyed before that.
    void on_end(std::function<void(bool)> observer) { on_end_ = std::move(observer); }

private:
    call(detail::state* state, shape shape) : state_(state), shape_(shape) {}

    void end(bool is_retrieved) {
        if (on_end_) {
            std::exchange(on_end_, nullptr)(is_retrieved);
        }
    }

    result<T> take() {
        end(true);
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
    std::function<void(bool)> on_end_;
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

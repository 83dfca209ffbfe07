// Tuples as keys. The library encodes them. Programs include <ferrite/database.hpp>.
#ifndef FERRITE_TUPLE_HPP
#define FERRITE_TUPLE_HPP

#include <ferrite/call.hpp>

#include <array>
#include <concepts>

namespace ferrite {

class tuple;
using uuid = std::array<std::byte, 16>;

/// An integer beyond std::int64_t.
struct big_integer {
    bool is_negative = false;
    /// Big-endian, and up to 255 bytes.
    std::vector<std::byte> magnitude;
};

/// One element of a tuple. A std::string is text in UTF-8.
using element =
    std::variant<std::nullptr_t, std::vector<std::byte>, std::string, tuple, std::int64_t, big_integer, float, double, bool, uuid>;

/// A key that sorts by its elements, from pack() or unpack(). It converts to bytes, so every function accepts it as a key.
class tuple {
public:
    explicit tuple(ferrite_tuple* handle) : handle_(handle, ferrite_tuple_free) {}

    operator bytes_view() const { return bytes_view(ferrite_tuple_key(handle_.get())); }
    std::size_t size() const { return elements().size(); }
    /// Returns an element, or throws std::out_of_range.
    element at(std::size_t index) const;
    /// The range of the longer tuples that begin with this one. It is valid as long as this tuple.
    ferrite_range range() const { return ferrite_tuple_range(handle_.get()); }

private:
    std::span<const ferrite_element> elements() const {
        std::size_t count = 0;
        const ferrite_element* first = ferrite_tuple_elements(handle_.get(), &count);
        return {first, count};
    }

    std::shared_ptr<ferrite_tuple> handle_;
};

namespace detail {

/// Converts an element for the C interface. The result points into it.
struct raw_element {
    static ferrite_element of(std::uint32_t code, bytes_view bytes, std::int64_t integer = 0, double real = 0) {
        return {code, bytes.raw(), integer, real};
    }
    using bytes = std::span<const std::byte>;

    auto operator()(std::nullptr_t) const { return of(FERRITE_ELEMENT_KIND_NULL, {}); }
    auto operator()(const std::vector<std::byte>& data) const { return of(FERRITE_ELEMENT_KIND_BYTES, bytes(data)); }
    auto operator()(const std::string& text) const { return of(FERRITE_ELEMENT_KIND_TEXT, text); }
    auto operator()(const tuple& nested) const { return of(FERRITE_ELEMENT_KIND_TUPLE, nested); }
    auto operator()(std::int64_t integer) const { return of(FERRITE_ELEMENT_KIND_INTEGER, {}, integer); }
    auto operator()(const big_integer& big) const {
        return of(FERRITE_ELEMENT_KIND_BIG_INTEGER, bytes(big.magnitude), big.is_negative ? -1 : 1);
    }
    auto operator()(float real) const { return of(FERRITE_ELEMENT_KIND_FLOAT, {}, 0, real); }
    auto operator()(double real) const { return of(FERRITE_ELEMENT_KIND_DOUBLE, {}, 0, real); }
    auto operator()(bool is_true) const { return of(FERRITE_ELEMENT_KIND_BOOL, {}, is_true); }
    auto operator()(const uuid& id) const { return of(FERRITE_ELEMENT_KIND_UUID, bytes(id)); }
};

template <class T>
element element_of(const T& given) {
    if constexpr (std::convertible_to<const T&, element>) {
        return given;
    } else if constexpr (std::unsigned_integral<T>) {
        big_integer big;
        for (std::size_t left = sizeof(T); left > 0; left--) {
            big.magnitude.push_back(static_cast<std::byte>(given >> 8 * (left - 1)));
        }
        return big;
    } else {
        return std::string(std::string_view(given));
    }
}

}  // namespace detail

/// Returns the tuple of a list of elements. Throws std::invalid_argument if one of them is invalid.
inline tuple pack_list(std::span<const element> elements) {
    std::vector<ferrite_element> raw;
    raw.reserve(elements.size());
    for (const element& one : elements) {
        raw.push_back(std::visit(detail::raw_element(), one));
    }
    if (ferrite_tuple* handle = ferrite_tuple_pack(raw.data(), raw.size())) {
        return tuple(handle);
    }
    throw std::invalid_argument("a tuple has text that is not UTF-8, an integer of over 255 bytes, or over 32 levels of nesting: "
                                "pass binary data as std::vector<std::byte>");
}

/// Returns the tuple of its arguments, such as pack("user", 7); see pack_list().
template <class... T>
tuple pack(const T&... elements) {
    return pack_list(std::array<element, sizeof...(T)>{detail::element_of(elements)...});
}

/// Returns the tuple of a key, if the key is one.
inline std::optional<tuple> unpack(bytes_view key) {
    ferrite_tuple* handle = ferrite_tuple_unpack(key.raw());
    return handle == nullptr ? std::nullopt : std::optional(tuple(handle));
}

inline element tuple::at(std::size_t index) const {
    if (index >= size()) {
        throw std::out_of_range("a tuple of " + std::to_string(size()) + " elements has no index " + std::to_string(index));
    }
    const ferrite_element& raw = elements()[index];
    std::span<const std::byte> bytes = bytes_view(raw.bytes).bytes();
    switch (raw.kind) {
        case FERRITE_ELEMENT_KIND_BYTES:
            return std::vector(bytes.begin(), bytes.end());
        case FERRITE_ELEMENT_KIND_TEXT:
            return bytes_view(bytes).str();
        case FERRITE_ELEMENT_KIND_TUPLE:
            return unpack(bytes).value();
        case FERRITE_ELEMENT_KIND_INTEGER:
            return raw.integer;
        case FERRITE_ELEMENT_KIND_BIG_INTEGER:
            return big_integer{raw.integer < 0, {bytes.begin(), bytes.end()}};
        case FERRITE_ELEMENT_KIND_FLOAT:
            return static_cast<float>(raw.real);
        case FERRITE_ELEMENT_KIND_DOUBLE:
            return raw.real;
        case FERRITE_ELEMENT_KIND_BOOL:
            return raw.integer != 0;
        case FERRITE_ELEMENT_KIND_UUID: {
            uuid id;
            std::copy_n(bytes.begin(), id.size(), id.begin());
            return id;
        }
        default:
            return nullptr;
    }
}

}  // namespace ferrite

#endif

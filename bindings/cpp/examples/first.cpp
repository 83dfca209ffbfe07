// A minimal program: `first [ENDPOINTS]`.
#include <ferrite/database.hpp>
#include <iostream>

int main(int count, char* arguments[]) {
    auto db = ferrite::open(count > 1 ? arguments[1] : "127.0.0.1:2379", "deadline=10s").get().value();
    db.put("greeting", "hello").get().value();
    std::cout << db.get("greeting").get().value().value_or("nothing") << "\n";
    db.scan("greet")
        .for_each([](ferrite::pair_view pair) {
            std::cout << pair.key.text() << "\n";
            return true;
        })
        .value();
}

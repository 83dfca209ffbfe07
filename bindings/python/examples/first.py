"""The first program: `first.py [ENDPOINTS]`."""

import sys

import ferrite_client

db = ferrite_client.open(sys.argv[1] if len(sys.argv) > 1 else "127.0.0.1:2379", text=True, deadline=10)
db.put("greeting", "hello")
print(db.get("greeting"))
for key, value in db.scan("greet"):
    print(key, value)

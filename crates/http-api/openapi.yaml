openapi: 3.1.0
info:
  title: Ferrite key-value API
  version: "1"
  description: |
    Reads, writes and watches transactional keys through an entry port.

    Every operation is a POST with `Content-Type: application/json`. A request may go to any entry port.
    With TLS, the client certificate identifies the caller. Requests from web pages are rejected.

    A write has three outcomes. Status 200 means that it is committed. An `Error` with any code but `undetermined` means that it
    never takes effect. In every other case the outcome is unknown: after `undetermined`, a broken connection or a proxy's error.
    To be able to learn the outcome in all these cases, send the write with a token from `token`.

    The path `/multiplex` serves the same operations in a binary encoding, for client libraries. This file does not describe it.

    Unknown fields in a request are errors. Later releases may add fields, events and error codes to responses.
servers:
  - url: /kv/v1
paths:
  /get:
    parameters: &parameters
      - $ref: "#/components/parameters/keyspace"
      - $ref: "#/components/parameters/timeout_ms"
    post:
      operationId: get
      summary: Read one key
      requestBody:
        required: true
        content:
          application/json:
            example: {key: greeting}
            schema:
              type: object
              additionalProperties: false
              required: [key]
              properties:
                key: {$ref: "#/components/schemas/Bytes"}
                ts: {$ref: "#/components/schemas/ReadTimestamp"}
                stale_snapshot: {$ref: "#/components/schemas/StaleSnapshot"}
                run: {$ref: "#/components/schemas/Run"}
              not: &two_moments
                anyOf: [{required: [ts, stale_snapshot]}, {required: [ts, run]}, {required: [stale_snapshot, run]}]
      responses:
        "200":
          description: The key's entry, which is null if the key is absent.
          content:
            application/json:
              schema:
                type: object
                required: [ts, entry]
                properties:
                  ts: {$ref: "#/components/schemas/Timestamp"}
                  entry: {oneOf: [{$ref: "#/components/schemas/Entry"}, {type: "null"}]}
                  needs_end: {$ref: "#/components/schemas/NeedsEnd"}
        default: {$ref: "#/components/responses/Error"}
  /batch-get:
    parameters: *parameters
    post:
      operationId: batchGet
      summary: Read several keys from one snapshot
      requestBody:
        required: true
        content:
          application/json:
            example: {keys: [alice, bob]}
            schema:
              type: object
              additionalProperties: false
              required: [keys]
              properties:
                keys: {type: array, maxItems: 2000000, items: {$ref: "#/components/schemas/Bytes"}}
                ts: {$ref: "#/components/schemas/ReadTimestamp"}
                stale_snapshot: {$ref: "#/components/schemas/StaleSnapshot"}
                run: {$ref: "#/components/schemas/Run"}
              not: *two_moments
      responses:
        "200":
          description: The entries that exist, in key order. If they exceed 16 MiB, the request fails with `too_large`.
          content:
            application/json:
              schema:
                type: object
                required: [ts, entries]
                properties:
                  ts: {$ref: "#/components/schemas/Timestamp"}
                  entries: {type: array, items: {$ref: "#/components/schemas/Entry"}}
                  needs_end: {$ref: "#/components/schemas/NeedsEnd"}
        default: {$ref: "#/components/responses/Error"}
  /scan:
    parameters: *parameters
    post:
      operationId: scan
      summary: Read one page of a range
      description: The range is given as in `Span`.
      requestBody:
        required: true
        content:
          application/json:
            example: {prefix: user/, limit: 10}
            schema:
              type: object
              additionalProperties: false
              dependentSchemas: &one_span
                key: {properties: {prefix: false, start: false, end: false}}
                prefix: {properties: {start: false, end: false}}
              properties:
                key: {$ref: "#/components/schemas/Bytes"}
                prefix: {$ref: "#/components/schemas/Bytes"}
                start: {$ref: "#/components/schemas/Bytes"}
                end: {$ref: "#/components/schemas/Bytes"}
                limit: {type: integer, minimum: 1, maximum: 10000, default: 1000}
                reverse: {type: boolean, default: false}
                keys_only: {type: boolean, default: false, description: Leaves the values empty.}
                ts: {$ref: "#/components/schemas/ReadTimestamp"}
                stale_snapshot: {$ref: "#/components/schemas/StaleSnapshot"}
                run: {$ref: "#/components/schemas/Run"}
              not: *two_moments
      responses:
        "200":
          description: A page, which ends after `limit` entries or once it has 1 MiB.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Page"}
        default: {$ref: "#/components/responses/Error"}
  /scan-all:
    parameters: *parameters
    post:
      operationId: scanAll
      summary: Stream all pages of a range
      description: The range is given as in `Span`. `timeout_ms` limits each page.
      requestBody:
        required: true
        content:
          application/json:
            example: {prefix: user/}
            schema:
              type: object
              additionalProperties: false
              dependentSchemas: *one_span
              properties:
                key: {$ref: "#/components/schemas/Bytes"}
                prefix: {$ref: "#/components/schemas/Bytes"}
                start: {$ref: "#/components/schemas/Bytes"}
                end: {$ref: "#/components/schemas/Bytes"}
                limit: {type: integer, format: int64, minimum: 1, maximum: 9007199254740991, description: Counts all pages.}
                reverse: {type: boolean, default: false}
                keys_only: {type: boolean, default: false, description: Leaves the values empty.}
                ts: {$ref: "#/components/schemas/ReadTimestamp"}
                stale_snapshot: {$ref: "#/components/schemas/StaleSnapshot"}
                run: {$ref: "#/components/schemas/Run"}
              not: *two_moments
      responses:
        "200":
          description: |
            Server-sent events, each with one line of JSON as its data:

            - `page` has a `Page`. The scan is complete only once a page has no `next`. If the stream ends before that, send the last
              `next` to this operation.
            - `error` has an `Error`, and ends the stream.
          content:
            text/event-stream:
              schema: {type: string}
        default: {$ref: "#/components/responses/Error"}
  /put:
    parameters: *parameters
    post:
      operationId: put
      summary: Set one key
      requestBody:
        required: true
        content:
          application/json:
            example: {key: greeting, value: hello, ttl_ms: 60000}
            schema:
              type: object
              additionalProperties: false
              required: [key, value]
              not: {required: [ttl_ms, expires_at_ms]}
              properties:
                key: {$ref: "#/components/schemas/Bytes"}
                value: {$ref: "#/components/schemas/Bytes"}
                ttl_ms: {$ref: "#/components/schemas/Ttl"}
                expires_at_ms: {$ref: "#/components/schemas/Expiry"}
                keep_ttl: {$ref: "#/components/schemas/KeepTtl"}
                token: {$ref: "#/components/schemas/Token"}
      responses: &written
        "200": {$ref: "#/components/responses/Committed"}
        default: {$ref: "#/components/responses/Error"}
  /delete:
    parameters: *parameters
    post:
      operationId: delete
      summary: Delete one key, if it exists
      requestBody:
        required: true
        content:
          application/json:
            example: {key: greeting}
            schema:
              type: object
              additionalProperties: false
              required: [key]
              properties:
                key: {$ref: "#/components/schemas/Bytes"}
                token: {$ref: "#/components/schemas/Token"}
      responses: *written
  /apply:
    parameters: *parameters
    post:
      operationId: apply
      summary: Commit all mutations if all checks hold
      description: The checks see the state before the mutations. Concurrent batches do not conflict.
      requestBody:
        required: true
        content:
          application/json:
            example:
              checks: [{key: order/7, exists: false}]
              mutations: [{op: put, key: order/7, value: tea}, {op: add, key: orders, amount: 1}]
            schema:
              type: object
              additionalProperties: false
              properties:
                checks: {$ref: "#/components/schemas/Checks"}
                mutations: {$ref: "#/components/schemas/Mutations"}
                token: {$ref: "#/components/schemas/Token"}
      responses: *written
  /commit:
    parameters: *parameters
    post:
      operationId: commit
      summary: Commit a serializable transaction
      description: |
        Make all reads at one timestamp, and list them here, including absent keys. Keys that the batch puts or deletes count as
        read. The batch commits only if those reads would return the same at its commit timestamp. Otherwise it fails with
        `conflict`: read again at a new timestamp, and repeat.

        A transaction that only reads needs no commit. Without mutations, only the checks are evaluated.
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              additionalProperties: false
              required: [ts, reads]
              properties:
                ts: {$ref: "#/components/schemas/Timestamp"}
                reads:
                  type: array
                  maxItems: 2000000
                  items:
                    description: A `Span`. Of a scan, name only the part that you have read.
                    type: object
                    additionalProperties: false
                    dependentSchemas: *one_span
                    properties:
                      key: {$ref: "#/components/schemas/Bytes"}
                      prefix: {$ref: "#/components/schemas/Bytes"}
                      start: {$ref: "#/components/schemas/Bytes"}
                      end: {$ref: "#/components/schemas/Bytes"}
                      reverse_of:
                        $ref: "#/components/schemas/Span"
                        description: The whole range of a reverse scan. It only selects the turn of a run.
                checks: {$ref: "#/components/schemas/Checks"}
                mutations: {$ref: "#/components/schemas/Mutations"}
                token: {$ref: "#/components/schemas/Token"}
                run: {$ref: "#/components/schemas/Run"}
                took_ms:
                  description: The time since the attempt's first read. A slow run gets a longer turn.
                  type: integer
                  minimum: 0
                  maximum: 3600000
                hold: {type: string, description: From the run's last conflict. It serves as the token.}
              dependentRequired: {took_ms: [run], hold: [run]}
              not: {required: [token, hold]}
      responses: *written
  /token:
    parameters: *parameters
    post:
      operationId: token
      summary: Get a commit token for a write that you are about to send
      description: |
        `key` is any key that the write changes. An unused token needs no cleanup.

        To save this round trip, send the header `Ferrite-Next-Token: true` with the request before the write. A successful
        response usually has a token in the same header. Replace its `*` with the key in hexadecimal.
      requestBody:
        required: true
        content:
          application/json:
            example: {key: greeting}
            schema:
              type: object
              additionalProperties: false
              required: [key]
              properties:
                key: {$ref: "#/components/schemas/Bytes"}
      responses:
        "200":
          description: No other request gets the same token.
          content:
            application/json:
              schema:
                type: object
                required: [token]
                properties:
                  token: {$ref: "#/components/schemas/Token"}
        default: {$ref: "#/components/responses/Error"}
  /outcome:
    parameters: *parameters
    post:
      operationId: outcome
      summary: Settle a write whose outcome is unknown
      description: Rolls the write back permanently, unless it is already committed. It is safe to repeat.
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              additionalProperties: false
              required: [token]
              properties:
                token: {type: string, description: The write's own token or that of its `undetermined` error.}
      responses:
        "200":
          description: With `too_old`, garbage collection may have removed the record, so the outcome stays unknown.
          content:
            application/json:
              schema:
                type: object
                required: [outcome]
                properties:
                  outcome: {type: string, enum: [committed, rolled_back, too_old]}
                  commit_ts: {$ref: "#/components/schemas/Timestamp"}
        default: {$ref: "#/components/responses/Error"}
  /end-run:
    parameters: *parameters
    post:
      operationId: endRun
      summary: End a run without a commit
      description: Passes its turn on, and releases its locks. Otherwise they expire within 10 seconds.
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              additionalProperties: false
              required: [run]
              properties:
                run: {$ref: "#/components/schemas/Run"}
      responses:
        "200":
          description: The node no longer has the run. The request is safe to repeat.
          content:
            application/json:
              schema: {type: object}
        default: {$ref: "#/components/responses/Error"}
  /await-lock:
    parameters: *parameters
    post:
      operationId: awaitLock
      summary: Wait in line until the key of a lock is free
      description: |
        Waiters are served in order of their tickets. This does not acquire the lock: within a second, `apply` a batch that checks
        that the key is absent, and puts `lease:ID:VALUE` with a TTL. `timeout_ms` does not include the wait.
      requestBody:
        required: true
        content:
          application/json:
            example: {key: lock/report, wait_ms: 60000}
            schema:
              type: object
              additionalProperties: false
              required: [key, wait_ms]
              properties:
                key: {$ref: "#/components/schemas/Bytes"}
                ticket: {$ref: "#/components/schemas/Timestamp", description: From an earlier response. It keeps your place.}
                wait_ms: {type: integer, minimum: 0, maximum: 300000}
      responses:
        "200":
          description: The key is free for this caller, or the time has passed.
          content:
            application/json:
              schema:
                type: object
                required: [id, ticket]
                properties:
                  id:
                    description: For the record. No other request gets it. Null if the time has passed.
                    oneOf: [{$ref: "#/components/schemas/Timestamp"}, {type: "null"}]
                  ticket: {oneOf: [{$ref: "#/components/schemas/Timestamp"}, {type: "null"}]}
        default: {$ref: "#/components/responses/Error"}
  /timestamp:
    parameters: *parameters
    post:
      operationId: timestamp
      summary: Get a timestamp that is greater than all earlier ones
      requestBody:
        required: true
        content:
          application/json:
            schema: {type: object, additionalProperties: false}
      responses:
        "200":
          description: No other request gets the same timestamp.
          content:
            application/json:
              schema:
                type: object
                required: [ts, cluster_id]
                properties:
                  ts: {$ref: "#/components/schemas/Timestamp"}
                  cluster_id: {type: string, pattern: "^[0-9]+$"}
        default: {$ref: "#/components/responses/Error"}
  /stale-snapshot:
    parameters: *parameters
    post:
      operationId: staleSnapshot
      summary: Get the latest snapshot of a range that a standby or a fenced cluster serves
      description: The range is given as in `Span`. On a primary, the snapshot is the present.
      requestBody:
        required: true
        content:
          application/json:
            example: {prefix: user/}
            schema: {$ref: "#/components/schemas/Span"}
      responses:
        "200":
          description: A snapshot for any read.
          content:
            application/json:
              schema:
                type: object
                required: [stale_snapshot, stale_time_ms]
                properties:
                  stale_snapshot: {$ref: "#/components/schemas/StaleSnapshot"}
                  stale_time_ms:
                    description: When the primary had this state, since the Unix epoch. Null on a primary.
                    type: [integer, "null"]
                    format: int64
        default: {$ref: "#/components/responses/Error"}
  /watch:
    parameters: *parameters
    post:
      operationId: watch
      summary: Stream the changes of a range in commit order
      description: The range is given as in `Span`. `timeout_ms` limits only the start of the watch.
      parameters:
        - name: Last-Event-ID
          in: header
          description: Resumes a watch. It replaces `after`, and turns `snapshot` off.
          schema: {$ref: "#/components/schemas/Checkpoint"}
      requestBody:
        required: true
        content:
          application/json:
            example: {prefix: config/, snapshot: true}
            schema:
              type: object
              additionalProperties: false
              dependentSchemas: *one_span
              properties:
                key: {$ref: "#/components/schemas/Bytes"}
                prefix: {$ref: "#/components/schemas/Bytes"}
                start: {$ref: "#/components/schemas/Bytes"}
                end: {$ref: "#/components/schemas/Bytes"}
                after:
                  $ref: "#/components/schemas/Checkpoint"
                  description: Delivers the changes above this checkpoint. The default is now.
                snapshot: {type: boolean, default: false, description: First delivers the values at the start as puts.}
                old_values: {type: boolean, default: false}
                progress_ms:
                  description: After this time without changes, an empty batch reports a newer checkpoint.
                  type: integer
                  minimum: 0
                  maximum: 3600000
                  default: 5000
                split_transactions:
                  description: Divides a transaction of more than 1 MiB among batches. Otherwise one above 16 MiB ends the watch.
                  type: boolean
                  default: false
                skip_erased:
                  description: Continues when a range deletion has erased changes that were not delivered, instead of failing.
                  type: boolean
                  default: false
      responses:
        "200":
          description: |
            Server-sent events, each with one line of JSON as its data:

            - `changes` has a `ChangeBatch`. Its ID is the checkpoint, if it has one. Without `snapshot`, the first batch is
              empty, and has the checkpoint at which the watch starts.
            - `error` has an `Error`, and ends the stream.

            A comment line is sent after 5 seconds without an event. If the stream ends without an error, or with a retryable
            one, resume after the last checkpoint.
          content:
            text/event-stream:
              schema: {type: string}
        default: {$ref: "#/components/responses/Error"}
components:
  parameters:
    keyspace:
      name: keyspace
      in: query
      description: The name of the keyspace, such as `DEFAULT`. It is required on API V2, and must be omitted on API V1.
      schema: {type: string, pattern: "^[A-Za-z0-9_-]{1,64}$"}
    timeout_ms:
      name: timeout_ms
      in: query
      description: How long the node retries. A write that has begun its commit can take longer.
      schema: {type: integer, minimum: 1, maximum: 60000, default: 5000}
  responses:
    Committed:
      description: The write is committed.
      content:
        application/json:
          schema:
            type: object
            required: [commit_ts, counters]
            properties:
              commit_ts: {$ref: "#/components/schemas/Timestamp"}
              counters:
                description: The new value for each add, min and max, in the order of the mutations.
                type: array
                items: {type: string, pattern: "^-?[0-9]+$"}
    Error:
      description: The request has failed, unless the code is `undetermined`.
      content:
        application/json:
          schema: {$ref: "#/components/schemas/Error"}
  schemas:
    Bytes:
      description: Text, which is stored as UTF-8, or any bytes in hexadecimal. A response uses text for valid UTF-8.
      oneOf:
        - type: string
        - type: object
          additionalProperties: false
          required: [hex]
          properties:
            hex: {type: string, pattern: "^([0-9a-fA-F]{2})*$"}
    Timestamp:
      description: A timestamp of this cluster. It is a string, because many JSON parsers round 64-bit numbers.
      type: string
      pattern: "^[0-9]{1,19}$"
    Checkpoint:
      description: A timestamp, `@` and the ID of its cluster. Another cluster rejects it. A request can have a timestamp alone.
      type: string
      pattern: "^[0-9]{1,19}(@[0-9]{1,20})?$"
    ReadTimestamp:
      $ref: "#/components/schemas/Timestamp"
      description: The snapshot to read. The default is a new timestamp, which no other request gets.
    StaleSnapshot:
      description: From the operation `stale-snapshot`, instead of `ts`. A read of other keys or of another cluster is refused.
      type: string
    Run:
      description: |
        A random number that names all attempts of one transaction. Send it with the first read and the commit of each attempt, to
        the same node. Transactions that compete for a key then take turns: the node delays those requests while another has the turn.
      type: integer
      format: int64
      minimum: 1
      maximum: 9007199254740991
    NeedsEnd:
      description: True if the node keeps a turn or locks for the run. Unless the attempt ends with `commit`, send `end-run`.
      type: boolean
      default: false
    Page:
      type: object
      required: [ts, entries, next]
      properties:
        ts: {$ref: "#/components/schemas/Timestamp"}
        entries: {type: array, items: {$ref: "#/components/schemas/Entry"}}
        next:
          description: The request for the rest, which may turn out empty. Null at the end.
          type: [object, "null"]
          required: [start, end, reverse, keys_only]
          properties:
            start: {$ref: "#/components/schemas/Bytes"}
            end: {$ref: "#/components/schemas/Bytes"}
            limit: {type: integer, format: int64}
            reverse: {type: boolean}
            keys_only: {type: boolean}
            ts: {$ref: "#/components/schemas/Timestamp"}
            stale_snapshot: {$ref: "#/components/schemas/StaleSnapshot"}
        needs_end: {$ref: "#/components/schemas/NeedsEnd"}
    Token:
      description: From the operation `token`. It identifies one write for `outcome`, and must never be sent with a different one.
      type: string
    Integer:
      description: A signed 64-bit integer. Beyond 2^53 - 1, it must be a string.
      oneOf:
        - {type: integer, format: int64, minimum: -9007199254740991, maximum: 9007199254740991}
        - {type: string, pattern: "^-?[0-9]{1,19}$"}
    Ttl:
      description: The value expires this many milliseconds after its commit.
      type: integer
      format: int64
      minimum: 1
      maximum: 68719476736000
    Expiry:
      description: When the value expires, in milliseconds since the Unix epoch.
      type: integer
      format: int64
      minimum: 1
      maximum: 68719476736000
    KeepTtl:
      description: An existing key keeps its expiry. `ttl_ms` or `expires_at_ms` then applies only to a new key.
      type: boolean
      default: false
    Entry:
      type: object
      required: [key, value, commit_ts]
      properties:
        key: {$ref: "#/components/schemas/Bytes"}
        value: {$ref: "#/components/schemas/Bytes"}
        commit_ts: {$ref: "#/components/schemas/Timestamp"}
        expires_at_ms: {type: integer, format: int64, description: Missing if the value never expires.}
    Span:
      description: |
        One `key`, all keys with a `prefix`, or the keys from `start` up to but excluding `end`. A bound that is missing or empty
        leaves that side open.
      type: object
      additionalProperties: false
      dependentSchemas: *one_span
      properties:
        key: {$ref: "#/components/schemas/Bytes"}
        prefix: {$ref: "#/components/schemas/Bytes"}
        start: {$ref: "#/components/schemas/Bytes"}
        end: {$ref: "#/components/schemas/Bytes"}
    Checks:
      type: array
      maxItems: 2000000
      items:
        description: A key and one condition, which must hold at the commit timestamp. For a bound, an absent key counts as zero.
        type: object
        additionalProperties: false
        required: [key]
        minProperties: 2
        maxProperties: 2
        properties:
          key: {$ref: "#/components/schemas/Bytes"}
          exists: {type: boolean}
          value: {$ref: "#/components/schemas/Bytes"}
          commit_ts: {$ref: "#/components/schemas/Timestamp"}
          at_least: {$ref: "#/components/schemas/Integer"}
          at_most: {$ref: "#/components/schemas/Integer"}
    Mutations:
      description: Each key can have one mutation.
      type: array
      maxItems: 2000000
      items:
        oneOf:
          - $ref: "#/components/schemas/Put"
          - $ref: "#/components/schemas/Delete"
          - $ref: "#/components/schemas/Counter"
    Put:
      type: object
      additionalProperties: false
      required: [op, key, value]
      not: {required: [ttl_ms, expires_at_ms]}
      properties:
        op: {type: string, enum: [put]}
        key: {$ref: "#/components/schemas/Bytes"}
        value: {$ref: "#/components/schemas/Bytes"}
        ttl_ms: {$ref: "#/components/schemas/Ttl"}
        expires_at_ms: {$ref: "#/components/schemas/Expiry"}
        keep_ttl: {$ref: "#/components/schemas/KeepTtl"}
    Delete:
      type: object
      additionalProperties: false
      required: [op, key]
      properties:
        op: {type: string, enum: [delete]}
        key: {$ref: "#/components/schemas/Bytes"}
    Counter:
      description: Combines `amount` with a value in decimal digits. An absent key gets `amount`, and only then the expiry.
      type: object
      additionalProperties: false
      required: [op, key, amount]
      not: {required: [ttl_ms, expires_at_ms]}
      properties:
        op: {type: string, enum: [add, min, max]}
        key: {$ref: "#/components/schemas/Bytes"}
        amount: {$ref: "#/components/schemas/Integer"}
        ttl_ms: {$ref: "#/components/schemas/Ttl"}
        expires_at_ms: {$ref: "#/components/schemas/Expiry"}
    ChangeBatch:
      type: object
      required: [changes, checkpoint, snapshot]
      properties:
        changes: {type: array, items: {$ref: "#/components/schemas/Change"}}
        checkpoint:
          description: Every change up to this timestamp has been delivered. Null in all batches of a snapshot but the last.
          oneOf: [{$ref: "#/components/schemas/Checkpoint"}, {type: "null"}]
        snapshot: {type: boolean, description: True if the changes are the initial values.}
    Change:
      type: object
      required: [kind, key, commit_ts, start_ts]
      properties:
        kind:
          description: After `ingest`, read the range again, because an import or a restore has written to it.
          type: string
          enum: [put, delete, delete_range, ingest]
        key: {$ref: "#/components/schemas/Bytes"}
        end_key: {$ref: "#/components/schemas/Bytes", description: The end of a range. Empty means unbounded.}
        value: {$ref: "#/components/schemas/Bytes", description: The value of a put.}
        old_value: {$ref: "#/components/schemas/Bytes", description: Requires `old_values`. Missing if the key was absent.}
        commit_ts: {$ref: "#/components/schemas/Timestamp"}
        start_ts: {$ref: "#/components/schemas/Timestamp", description: Identifies the transaction.}
        value_ts: {$ref: "#/components/schemas/Timestamp", description: When an initial value was committed.}
        expires_at_ms: {type: integer, format: int64}
        expired: {type: boolean, default: false, description: True for the delete that removes an expired value.}
    Error:
      type: object
      required: [error]
      properties:
        error:
          type: object
          required: [code, message, retryable]
          properties:
            code:
              type: string
              description: |
                | Code | Status | Meaning |
                |---|---|---|
                | `invalid` | 400, 405, 408, 415 | The request is malformed or incomplete |
                | `denied` | 403 | The caller lacks a role or a grant, or is a web page |
                | `not_found` | 404 | The keyspace or the path does not exist |
                | `check_failed` | 409 | A check did not hold |
                | `conflict` | 409 | The transaction must be repeated from its first read |
                | `too_old` | 410 | The data at the timestamp or the checkpoint is no longer kept |
                | `too_large` | 413 | The request or its response exceeds a limit of this API |
                | `refused` | 422 | The cluster rejects the request, for example because a counter would overflow |
                | `unavailable` | 503 | The node is busy, or the cluster could not serve the request in time |
                | `undetermined` | 504 | The write may have been committed, or may still be |
            message: {type: string}
            reason: {type: string, description: "The cluster's own error code, if it has one, such as `no_space`."}
            retryable: {type: boolean, description: True for `unavailable` and `conflict`.}
            field: {type: string, description: "The part of the request that is wrong, such as `mutations[2].ttl_ms`."}
            key: {$ref: "#/components/schemas/Bytes", description: The key of a conflict.}
            in_turn: {type: boolean, default: false, description: "After a conflict: the run has the turn, so repeat it at once."}
            hold:
              description: |
                After a conflict: the node has locked the keys on which the run keeps losing. Send it with the next `commit`, to the
                same node. If a node does not have the hold, that commit is `undetermined`.
              type: string
            index: {type: integer, description: The position of the first check that failed.}
            current:
              description: What the key of the failed check held, or null if it was absent.
              type: [object, "null"]
              required: [key, value, commit_ts]
              properties:
                key: {$ref: "#/components/schemas/Bytes"}
                value: {$ref: "#/components/schemas/Bytes"}
                commit_ts: {$ref: "#/components/schemas/Timestamp"}
                expires_at_ms: {type: integer, format: int64}
            token: {type: string, description: Identifies an undetermined write for `outcome`.}

/** A throwaway server for tests. */

/** An empty database on free ports, in a `ferrite` process that skips syncs. It also exits when this process dies. */
export interface ThrowawayServer {
  /** The `host:port` that clients connect to. */
  readonly endpoint: string
  /** A key prefix that no other test has, even on a shared server. */
  readonly prefix: string
  /** Stops the server, which deletes its data, and waits until it has exited. */
  close(): Promise<void>
}

/**
 * Starts a server, and waits until it serves. It runs the binary that `FERRITE_BIN` names, or else that of the `ferrite-server`
 * package, or else `ferrite` on `PATH`.
 *
 * If `FERRITE_TEST_ENDPOINT` names a running server, such as a container, tests share that one and its data instead. Nothing is
 * then started, stopped or deleted, and `flags` are ignored.
 *
 * @param test The context of a `node:test` test, after which the server is closed. Without it, call `close`.
 * @param flags Passed to `ferrite playground`, for example `['--api-version', 'v2']`.
 */
export function startServer(
  test?: { after(hook: () => Promise<void>): void },
  flags?: readonly string[],
): Promise<ThrowawayServer>

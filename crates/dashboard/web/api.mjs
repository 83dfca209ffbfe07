// The types of the JSON API (see src/api.rs), and the functions that call it.

/**
 * @typedef {'critical' | 'warning' | 'notice'} Severity
 * @typedef {{severity: Severity, code: string, message: string, action: string, since_ms?: number | null}} Reason
 * @typedef {{verdict: 'healthy' | 'degraded' | 'critical', reasons: Reason[]}} Health
 * @typedef {{time_ms: number, severity: Severity, code: string, node: string | null, message: string,
 *   is_resolved: boolean}} ClusterEvent
 * @typedef {{version: string, uptime_seconds: number, requests: number, log_p99: number | null, is_disk_full: boolean,
 *   cpu?: number | null, memory?: number | null}} Process
 * @typedef {{id: string | null, created_ms: number | null, bytes: number}} DataKey
 * @typedef {{master_id: string | null, keys: DataKey[]}} Encryption
 * @typedef {{is_disk_hung: boolean, is_disk_slow: boolean, is_disk_full: boolean, quarantined_replicas: number,
 *   forked_replicas?: number}} WriteState
 * @typedef {{address: string, is_up: boolean, down_since_ms?: number | null, version?: string | null,
 *   process_addresses?: string[], process?: Process, encryption?: Encryption | null, writes?: WriteState}} ClusterNode
 * @typedef {ClusterNode & {name: string, is_leader: boolean}} Member
 * @typedef {{replicas: number, bytes: number, seconds_left: number | null, write_limit: number}} Lag
 * @typedef {ClusterNode & {id: number, labels: Record<string, string>, is_being_removed: boolean, regions: number,
 *   leaders: number, disk_used: number, disk_free: number, lag?: Lag | null}} Store
 * @typedef {{region: number, step: string, store: number | null, reason: string, age_seconds: number}} Operator
 * @typedef {{region: number, message: string, start_key: string | null}} Fault
 * @typedef {{from: string, from_address: string, to: string, to_address: string}} BrokenLink
 * @typedef {{name: string, stores: number, members: number, survives_loss: boolean | null, outcome: string}} Zone
 * @typedef {{regions: number, bytes: number, regions_blocked: number, seconds_left: number | null}} Repair
 * @typedef {{cluster_id: string, time_ms: number, health: Health, stores: Store[], members: Member[], regions: number,
 *   regions_down: number, regions_lacking: number, faults: Fault[], operator_count: number, operators: Operator[],
 *   backup_age_ms_max?: number | null, role?: string | null,
 *   last_backup_ms: number | null, broken_links?: BrokenLink[], zones?: Zone[], repair?: Repair}} Overview
 *
 * @typedef {{start_ms: number, step_ms: number, slots: number}} Timeline
 * @typedef {{timeline: Timeline, points: (Record<string, number | null> | null)[]}} History
 * @typedef {{region: number, key: string | null, load: {reads: number, writes: number, bytes: number}, share: number}} HotSpot
 * @typedef {[reads: number, writes: number, bytes: number]} Cell
 * @typedef {{timeline: Timeline, rows: {start_key: string, start_hex: string}[], columns: Cell[][], hot_regions: HotSpot[],
 *   hot_keys: HotSpot[]}} HeatMap
 *
 * @typedef {{is_leader: boolean, term: number, first_index: number, last_index: number, committed: number, applied: number}} Raft
 * @typedef {{id: number, store: number, role: string, state: 'up' | 'lagging' | 'down', raft: Raft | null, error: string | null}} Replica
 * @typedef {{id: number, start_key: string, end_key: string, version: number, conf_version: number, bytes: number,
 *   key_count: number, replicas: Replica[]}} Region
 * @typedef {{regions: Region[], next: number | null}} RegionPage
 *
 * @typedef {{name: string, may_write: boolean}} Holder
 * @typedef {{id: number, name: string, state: string, space_bytes: number, space_quota: number | null, requests: number | null,
 *   rate_quota: number | null, throttled: number, grants: Holder[]}} Keyspace
 * @typedef {{are_grants_enforced: boolean, count: number, keyspaces: Keyspace[],
 *   prefix_grants: (Holder & {is_etcd: boolean, prefix_key: string})[]}} Keyspaces
 *
 * @typedef {{id: number, name: string, is_removed: boolean, space_bytes: number, space_quota: number | null}} Tenant
 * @typedef {{name: string, kind: string, state: string, place: string, keyspace_id: number | null, every_ms: number | null,
 *   keep_ms: number | null, is_encrypted: boolean, last_backup_ms: number | null, next_backup_ms: number | null,
 *   listed_ms: number | null, problems: string[]}} Schedule
 * @typedef {{schedule: string, location: string, is_log: boolean, from_ms: number, to_ms: number, is_whole_cluster: boolean,
 *   keyspace_ids: number[], is_incremental?: boolean}} RestoreWindow
 * @typedef {{schedule: string, task: string, state: string, agent: string, started_ms: number, ended_ms: number | null,
 *   error: string}} Run
 * @typedef {{now_ms: number, keyspace_count: number, keyspaces: Tenant[], schedules: Schedule[], windows: RestoreWindow[],
 *   runs: Run[], agents: {name: string, places: string[], runs: number}[],
 *   commands: {kind: string, state: string, location: string, latest_ms: number | null, error: string}[]}} Backups
 *
 * @typedef {{time_ms: number, rpc: string, region: number, seconds: number, stages: [string, number][],
 *   write_stages: [string, number][], key: string | null}} SlowRequest
 * @typedef {{waiter: string, holder: string, key: string}} LockWait
 * @typedef {{name: string, client: string, is_raw: boolean, registrations: number, scanning: number, lag_ms: number,
 *   queued_bytes: number}} Feed
 * @typedef {{slow_requests: [node: string, SlowRequest][], lock_waits: [node: string, LockWait][],
 *   deadlocks: {time_ms: number, cycle: LockWait[]}[], feeds?: [node: string, Feed][], errors: string[]}} Activity
 *
 * @typedef {{overview: Overview, history: History, heat: HeatMap, regions: RegionPage, activity: Activity,
 *   events: ClusterEvent[], keyspaces: Keyspaces, 'node-history': History, backups: Backups,
 *   'keyspace-names': [id: number, name: string][]}} Endpoints
 */

const TIMEOUT_MS = 30_000;

/**
 * @template {keyof Endpoints} Name
 * @param {Name} name
 * @param {Record<string, string>} query
 * @returns {Promise<Endpoints[Name]>}
 */
export async function get(name, query = {}) {
  return (await request(`api/${name}`, query, AbortSignal.timeout(TIMEOUT_MS))).json();
}

/** @type {(path: string, query: Record<string, string>, signal: AbortSignal) => Promise<Response>} */
export const request = async (path, query, signal) => {
  const response = await fetch(`dashboard/${path}?${new URLSearchParams(query)}`, { signal }).catch(() => {
    throw new Error('This node does not respond. Every other node serves the same dashboard.');
  });
  if (response.status === 404) throw new Error('The PD members run a release that lacks this page. Upgrade them.');
  if (!response.ok) throw new Error((await response.text()) || `HTTP status ${response.status}`);
  return response;
};

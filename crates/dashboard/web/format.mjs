// Numbers and times as text.

/** @typedef {(value: number | null | undefined) => string} Format */

/** @type {(format: (value: number) => string) => Format} */
const optional = format => value => (value === null || value === undefined ? '–' : format(value));

/** @type {(value: number, base: number, units: string[]) => string} */
const scaled = (value, base, [unit, ...larger]) =>
  value >= base && larger.length > 0 ? scaled(value / base, base, larger) : Number(value.toPrecision(value < 1 ? 2 : 3)) + unit;

export const integer = optional(value => value.toLocaleString('en-US'));
export const count = optional(value => scaled(value, 1000, ['', 'k', 'M', 'G']));
export const bytes = optional(value => scaled(value, 1024, [' B', ' KiB', ' MiB', ' GiB', ' TiB', ' PiB']));
export const latency = optional(seconds => scaled(seconds * 1e6, 1000, [' µs', ' ms', ' s']));
export const percent = optional(share => `${(share * 100).toFixed(share < 0.1 ? 1 : 0)}%`);
export const clock = optional(ms => new Date(ms).toLocaleTimeString('en-GB'));
export const dateTime = optional(
  ms => `${new Date(ms).toLocaleDateString('en-US', { month: 'short', day: 'numeric' })}, ${clock(ms)}`,
);

export const age = optional(seconds => {
  if (seconds < 120) return `${seconds} s`;
  if (seconds < 7200) return `${Math.floor(seconds / 60)} min`;
  return seconds < 172_800 ? `${Math.floor(seconds / 3600)} h` : `${Math.floor(seconds / 86_400)} d`;
});

/** @type {(ms: number, nowMs: number) => string} */
export const ago = (ms, nowMs) => `${age(Math.max(0, Math.round((nowMs - ms) / 1000)))} ago`;

/** A past time, with its date unless it is recent. @type {(ms: number, nowMs: number) => string} */
export const moment = (ms, nowMs) => (nowMs - ms < 12 * 3600 * 1000 ? clock(ms) : dateTime(ms));

/** @type {(error: unknown) => string} */
export const message = error => (error instanceof Error ? error.message : String(error));

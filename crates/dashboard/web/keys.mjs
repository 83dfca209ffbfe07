// Keys as their keyspace and their text. The API sends them with the escapes of `ferrite ctl`, and with API V2's prefix.

import { get } from './api.mjs';
import { el, muted } from './dom.mjs';

const NAMES_AGE_MS_MAX = 30_000;
/** @type {Record<string, string>} */
const ESCAPES = { n: '\n', r: '\r', t: '\t', '\\': '\\' };
/** The first byte of a key in a keyspace. The three bytes of the keyspace's ID follow. */
const MODES = { raw: 0x72, txn: 0x78 };

/** The names of the keyspaces by their IDs. Only API V2 has any. @type {Map<number, string>} */
let names = new Map();
let loadedMs = 0;

/** Keeps the old names if PD has no leader, or runs an older release. @type {(isForced: boolean) => Promise<void>} */
export const loadKeyspaces = async isForced => {
  if (!isForced && Date.now() - loadedMs < NAMES_AGE_MS_MAX) return;
  loadedMs = Date.now();
  names = new Map(await get('keyspace-names').catch(() => names));
};

/** @type {(id: number) => string} */
export const keyspaceName = id => names.get(id) ?? `keyspace ${id}`;

/** Finds a keyspace by its name or its ID, or throws. @type {(text: string) => number} */
export const keyspaceId = text => {
  const found = [...names].find(([id, name]) => (/^\d+$/.test(text) ? String(id) : name) === text);
  if (!found) throw new Error(`There is no keyspace ${text}.`);
  return found[0];
};

/** @type {(text: string) => number[]} */
const toBytes = text =>
  [...text.matchAll(/\\x([0-9a-fA-F]{2})|\\([nrt\\'"])|./gsu)].flatMap(([match, digits, letter]) =>
    digits ? [parseInt(digits, 16)] : [...new TextEncoder().encode(ESCAPES[letter] ?? letter ?? match)],
  );

/** @type {(byte: number) => string} */
const hex = byte => byte.toString(16).padStart(2, '0');

/**
 * Decodes UTF-8, and escapes what is invalid or invisible. `ferrite ctl` accepts the result.
 * @type {(bytes: number[]) => string}
 */
const toText = bytes => {
  let text = '';
  for (let at = 0; at < bytes.length;) {
    const length = 1 + [0xc0, 0xe0, 0xf0].filter(first => bytes[at] >= first).length;
    const letter = new TextDecoder().decode(Uint8Array.from(bytes.slice(at, at + length)));
    const isVisible = /^( |[^\p{C}\p{Z}\p{DI}\\\ufffd])$/u.test(letter);
    const short = Object.keys(ESCAPES).find(name => ESCAPES[name] === letter);
    text += isVisible ? letter : `\\${short ?? `x${hex(bytes[at])}`}`;
    at += isVisible ? length : 1;
  }
  return text;
};

/** The stored form of a key, in hexadecimal. @type {(text: string, keyspace: string, isRaw: boolean) => string} */
export const toHex = (text, keyspace, isRaw) => {
  const prefix = keyspace ? hex(isRaw ? MODES.raw : MODES.txn) + keyspaceId(keyspace).toString(16).padStart(6, '0') : '';
  return prefix + toBytes(text).map(hex).join('');
};

/** Its tooltip has the stored bytes. @type {(escaped: string | null, fallback?: string) => HTMLElement} */
export const key = (escaped, fallback = '') => {
  if (!escaped) return muted(fallback);
  const [bytes, element] = [toBytes(escaped), Object.assign(el('code', 'key'), { title: escaped })];
  if (names.size > 0 && bytes.length >= 4 && Object.values(MODES).includes(bytes[0])) {
    const [mode, high, middle, low] = bytes.splice(0, 4);
    const name = keyspaceName((high << 16) | (middle << 8) | low);
    element.append(el('span', 'keyspace', mode === MODES.raw ? `${name} (raw)` : name), ' ');
  }
  element.append(el('bdi', '', toText(bytes)));
  return element;
};

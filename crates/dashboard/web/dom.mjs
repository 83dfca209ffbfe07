// Building blocks of the pages. Strings always become text nodes, never markup.

/**
 * @typedef {Node | string} Child
 * @typedef {'good' | 'warn' | 'bad' | 'info' | 'plain'} Tone
 *
 * @typedef {object} View An open page.
 * @property {Node[]} [controls] They stay in the header, so a refresh does not disturb typing.
 * @property {(overview: import('./api.mjs').Overview) => Promise<Node[]>} render Called whenever there is new data.
 *
 * @typedef {(params: URLSearchParams, closed: AbortSignal) => View} Page
 */

export const TONES = /** @type {const} */ ({
  healthy: 'good',
  degraded: 'warn',
  warning: 'warn',
  critical: 'bad',
  notice: 'info',
});

/** @type {<Tag extends keyof HTMLElementTagNameMap>(tag: Tag, className?: string, ...children: Child[]) => HTMLElementTagNameMap[Tag]} */
export const el = (tag, className, ...children) => {
  const element = document.createElement(tag);
  if (className) element.className = className;
  element.append(...children);
  return element;
};

/** @type {(tag: string, attributes: Record<string, string>, ...children: Node[]) => SVGElement} */
export const svg = (tag, attributes, ...children) => {
  const element = document.createElementNS('http://www.w3.org/2000/svg', tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children);
  return element;
};

/** @type {<E extends ElementCSSInlineStyle>(element: E, style: Partial<CSSStyleDeclaration>) => E} */
export const styled = (element, style) => {
  Object.assign(element.style, style);
  return element;
};

/** @type {(id: string) => HTMLElement} */
export const byId = id => /** @type {HTMLElement} */ (document.getElementById(id));

/** @type {(page: string, params?: Record<string, string>) => string} */
export const href = (page, params) => (params ? `#${page}?${new URLSearchParams(params)}` : `#${page}`);

/** @type {(target: string, ...children: Child[]) => HTMLAnchorElement} */
export const link = (target, ...children) => Object.assign(el('a', '', ...children), { href: target });

/** @type {(id: number) => Child} */
export const regionLink = id => (id ? link(href('regions', { id: String(id) }), String(id)) : '–');

/** @type {(address: string) => Child} */
export const nodeLink = address => (address ? link(href('nodes', { address }), address) : 'unknown');

/** Shows text between backticks as code. @type {(text: string) => Child[]} */
export const withCode = text => text.split('`').map((part, index) => (index % 2 ? el('code', '', part) : part));

/** @type {(path: string) => SVGElement} */
export const icon = path => svg('svg', { class: 'icon', viewBox: '0 0 24 24', 'aria-hidden': 'true' }, svg('path', { d: path }));

/** @type {(...children: Child[]) => HTMLElement} */
export const row = (...children) => el('span', 'row', ...children);

/** @type {(...children: Child[]) => HTMLElement} */
export const muted = (...children) => el('span', 'muted', ...children);

/** @type {(tone: Tone, text: string) => HTMLElement} */
export const badge = (tone, text) => el('span', `badge ${tone}`, text);

/** Text of any length, cut to fit a table. @type {(text: string | null, fallback?: string) => HTMLElement} */
export const clipped = (text, fallback = '') => (text ? Object.assign(el('code', 'key', text), { title: text }) : muted(fallback));

/** `color` names a variable of the style sheet. @type {(color: string, text: string) => HTMLElement} */
export const swatch = (color, text) => row(styled(el('i', 'swatch'), { background: `var(--${color})` }), text);

/** @type {(...parts: [color: string, share: number][]) => HTMLElement} */
export const meter = (...parts) =>
  el(
    'span',
    'meter',
    ...parts.map(([color, share]) => styled(el('i'), { background: `var(--${color})`, width: `${share * 100}%` })),
  );

/** @type {(used: number | null, quota: number | null, text: import('./format.mjs').Format) => Child} */
export const usage = (used, quota, text) => {
  if (used === null || quota === null) return text(used);
  const share = Math.min(used / quota, 1);
  return row(meter([share >= 0.9 ? 'warn' : 'blue', share]), text(used), muted(`of ${text(quota)}`));
};

/** @type {(title: string, note: Child, body: Child) => HTMLElement} */
export const card = (title, note, body) =>
  Object.assign(el('section', 'card', el('header', '', el('h2', '', title), muted(note)), body), { ariaLabel: title });

/** @type {(...items: [label: string, value: Child, note: string, tone?: Tone][]) => HTMLElement} */
export const stats = (...items) =>
  el(
    'section',
    'card stats',
    ...items.map(([label, value, note, tone]) => el('div', tone, muted(label), el('b', '', value), muted(note))),
  );

/**
 * @type {<T>(items: T[], ifEmpty: string,
 *   columns: [title: Child, cell: (item: T) => Child, layout?: 'number' | 'wide'][]) => HTMLElement}
 */
export const table = (items, ifEmpty, columns) => {
  if (items.length === 0) return el('p', 'empty', ifEmpty);
  const head = el('tr', '', ...columns.map(([title, , layout]) => el('th', layout, title)));
  const rows = items.map(item => el('tr', '', ...columns.map(([, cell, layout]) => el('td', layout, cell(item)))));
  return el('div', 'scroll', el('table', '', el('thead', '', head), el('tbody', '', ...rows)));
};

/** @type {(label: string, options: Record<string, string>, value: string | null) => HTMLSelectElement} */
export const select = (label, options, value) => {
  const choices = Object.entries(options).map(([id, text]) => new Option(text, id, false, id === value));
  return Object.assign(el('select', '', ...choices), { ariaLabel: label });
};

/** @type {(action: string, fields: Node[], submit: () => void) => HTMLElement} */
export const form = (action, fields, submit) => {
  const element = el('form', '', ...fields, el('button', '', action));
  element.addEventListener('submit', event => {
    event.preventDefault();
    submit();
  });
  return element;
};

/**
 * Links that set one parameter of a page. The first option is the default.
 * @type {(page: string, params: URLSearchParams, name: string, options: Record<string, string>) => [value: string, tabs: Node]}
 */
export const tabs = (page, params, name, options) => {
  const values = Object.keys(options);
  const current = values.find(value => value === params.get(name)) ?? values[0];
  const links = values.map(value => link(href(page, { ...Object.fromEntries(params), [name]: value }), options[value]));
  links[values.indexOf(current)].ariaCurrent = 'true';
  return [current, el('nav', 'tabs', ...links)];
};

/** The pointer's position within an element, from 0 to just below 1. @type {(element: Element, event: MouseEvent) => [x: number, y: number]} */
export const position = (element, event) => {
  const box = element.getBoundingClientRect();
  const clamp = (/** @type {number} */ share) => Math.max(0, Math.min(share, 0.9999));
  return [clamp((event.clientX - box.left) / box.width), clamp((event.clientY - box.top) / box.height)];
};

/** @type {(element: HTMLElement | SVGElement, lines: (x: number, y: number) => Child[]) => void} */
export const tooltip = (element, lines) => {
  const tip = byId('tooltip');
  element.onpointerleave = () => (tip.hidden = true);
  element.onpointerenter = element.onpointermove = event => {
    tip.replaceChildren(...lines(...position(element, event)).map(line => el('div', '', line)));
    tip.hidden = false;
    tip.style.left = `${Math.min(event.clientX + 14, innerWidth - tip.offsetWidth - 20)}px`;
    tip.style.top = `${Math.min(event.clientY + 14, innerHeight - tip.offsetHeight - 8)}px`;
  };
};

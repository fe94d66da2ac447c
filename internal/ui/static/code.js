// Values with syntax color and line numbers. Prism only splits the text into tokens; it creates no HTML.
import { fill, h } from './dom.js';

/** @typedef {string | {type: string, content: Token | Token[]}} Token */

/** @type {{tokenize: (text: string, grammar: object) => Token[], languages: Record<string, object>}} */
const prism = Reflect.get(globalThis, 'Prism');

// Larger values are shown more plainly, so that no value stalls the browser.
const maxColored = 64_000; // characters
const maxColoredLine = 4000; // characters; the time for a line of YAML can grow quadratically
const maxNumbered = 10_000; // lines
const maxEdited = 32_000; // characters, which are drawn again after every keystroke

/** The CSS classes of Prism's token types. */
const colors = new Map(Object.entries({
  property: 'name', key: 'name', string: 'string', scalar: 'string', comment: 'comment',
  number: 'literal', boolean: 'literal', null: 'literal', datetime: 'literal',
}));

/**
 * Guesses the syntax of a text from its beginning. A wrong guess affects only the color.
 * @param {string} text
 */
function syntaxOf(text) {
  const first = text.split('\n', 100).find(line => !/^\s*(#|$)/.test(line)) ?? '';
  if (/^\s*(\{|\[\s*([[{"\d\]-]|$))/.test(first)) return 'json';
  return /^(---|- |[\w"'./-]+:(\s|$))/.test(first) ? 'yaml' : 'text';
}

/**
 * Returns an element for each line of a text.
 * @param {string} text
 * @param {string} format json, yaml or text
 */
function numberedLines(text, format) {
  const plain = text.split('\n');
  if (plain.length > maxNumbered) return [h('span', null, text)];
  const syntax = format === 'text' ? syntaxOf(text) : format;
  const colored = syntax !== 'text' && text.length <= maxColored && plain.every(line => line.length <= maxColoredLine);
  const lines = [h('span', { class: 'line' })];
  const add = (/** @type {Token | Token[]} */ token, /** @type {string} */ color) => {
    if (Array.isArray(token)) return token.forEach(part => add(part, color));
    if (typeof token !== 'string') return add(token.content, colors.get(token.type) ?? color);
    for (const part of token.split(/(?<=\n)/)) {
      lines.at(-1).append(color ? h('span', { class: color }, part) : part);
      if (part.endsWith('\n')) lines.push(h('span', { class: 'line' }));
    }
  };
  add(colored ? prism.tokenize(text, prism.languages[syntax]) : text, '');
  return lines.filter(line => line.textContent);
}

/**
 * Returns the element that shows a value.
 * @param {string} text
 * @param {string} format json, yaml, text or hex
 */
export function codeBlock(text, format) {
  const attributes = { class: format === 'hex' ? 'hex' : 'code', tabindex: 0, role: 'region', 'aria-label': 'Value' };
  return h('pre', attributes, format === 'hex' ? text : numberedLines(text, format));
}

/**
 * Gives a text area syntax color and line numbers, by drawing its text behind it.
 * @param {HTMLTextAreaElement} area
 */
export function codeEditor(area) {
  const behind = h('pre', { class: 'code', 'aria-hidden': 'true' });
  const redraw = () => {
    const text = `${area.value}\n`; // An empty last line needs its space too.
    fill(behind, text.length > maxEdited ? h('span', null, text) : numberedLines(text, 'text'));
  };
  area.addEventListener('input', redraw);
  redraw();
  return h('div', { class: 'editor' }, h('div', null, behind, area));
}

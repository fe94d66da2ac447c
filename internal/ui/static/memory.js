// What a tab remembers for its user across views.

/**
 * A value as text that the member converts back to exactly the same bytes. If `escaped` is set,
 * backslashes are doubled and other bytes may be written as \xff. If `crlf` is set, each newline
 * stands for CRLF. Revision 0 means that the key does not exist.
 * @typedef {{text: string, escaped?: boolean, crlf?: boolean, revision: string}} Base
 */

/**
 * An edit that is not saved yet. `base` is the version with which it began. `escaped` is set once the user has
 * chosen whether backslashes begin escapes.
 * @typedef {{place: import('./address.js').Place, base: Base, name: string, text: string, escaped?: boolean}} Draft
 */

/**
 * The report of a change to a key or a prefix, and the request that undoes it.
 * @typedef {{text: string, request: {key?: string, prefix?: string} & Record<string, any>}} Undo
 */

const item = 'memory'; // in sessionStorage
const maxUndos = 100;

/**
 * The memory lasts until the user signs out or another user signs in. Its ID and its undos also survive a reload.
 * It dispatches the event "undos" when these change, and "pending" when the drafts or failures do.
 */
export class Memory extends EventTarget {
  /** @type {Map<string, Draft>} */
  drafts = new Map();

  /**
   * The errors of writes that failed after the user had left their view.
   * @type {string[]}
   */
  failures = [];

  /**
   * Newest first.
   * @type {Undo[]}
   */
  undos = [];

  /** Marks the entries of the browser's history. They cannot be deleted, so those with another ID are void. */
  id = Math.random();

  /** @type {string | undefined} */
  user;

  #forgotten = false;

  constructor() {
    super();
    Object.assign(this, JSON.parse(sessionStorage.getItem(item)));
  }

  /** @param {string} user the signed-in user */
  assignTo(user) {
    this.user = user;
    this.#store();
  }

  /** Returns an empty memory that replaces this one. A late response can no longer store anything. */
  forget() {
    this.#forgotten = true;
    sessionStorage.removeItem(item);
    return new Memory();
  }

  /**
   * Adds an undo. It replaces an earlier one for the same key, which could only fail.
   * @param {Undo} undo
   */
  addUndo(undo) {
    const { key } = undo.request;
    this.#setUndos([undo, ...this.undos.filter(other => !key || other.request.key !== key)].slice(0, maxUndos));
  }

  /** @param {Undo} undo */
  removeUndo(undo) {
    this.#setUndos(this.undos.filter(other => other !== undo));
  }

  /**
   * @param {string} id
   * @param {Draft} [draft] is omitted to discard the draft
   */
  setDraft(id, draft) {
    if (draft) this.drafts.set(id, draft);
    else this.drafts.delete(id);
    this.dispatchEvent(new Event('pending'));
  }

  /** @param {string[]} failures */
  setFailures(failures) {
    this.failures = failures;
    this.dispatchEvent(new Event('pending'));
  }

  /** @param {Undo[]} undos */
  #setUndos(undos) {
    this.undos = undos;
    this.#store();
    this.dispatchEvent(new Event('undos'));
  }

  #store() {
    if (this.#forgotten) return;
    const { id, user, undos } = this;
    try {
      sessionStorage.setItem(item, JSON.stringify({ id, user, undos }));
    } catch { // Very long keys can exceed the quota.
      sessionStorage.setItem(item, JSON.stringify({ id, user }));
    }
  }
}

/**
 * Returns the ID of the draft that belongs to an editor. Each folder has its own draft of a new key.
 * @param {import('./address.js').Place} place
 */
export const draftID = place => place.key ? `key ${place.key}` : `new ${place.prefix ?? ''}`;

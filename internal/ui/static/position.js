// Back and Forward return to the scroll position and the link at which the user left a view. The
// browser cannot do this, because a view receives its data after it is drawn.

/** @typedef {{top: number, height: number, link?: string}} Position */

/**
 * Returns the position in the view that is shown.
 * @param {HTMLElement} main
 * @returns {Position}
 */
export function positionIn(main) {
  const link = main.contains(document.activeElement) ? document.activeElement.getAttribute('href') : undefined;
  return { top: scrollY, height: main.offsetHeight, link };
}

/**
 * Moves to a position in a view that has just been drawn, or to its top.
 * @param {HTMLElement} main
 * @param {Position | undefined} position
 * @param {AbortSignal} signal is aborted when the user leaves the view
 */
export function returnTo(main, position, signal) {
  main.style.minHeight = position?.top ? `${position.height}px` : ''; // reserves the space for the data
  scrollTo(0, position?.top ?? 0);
  if (!position?.link) return;
  const observer = new MutationObserver(() => {
    const link = [...main.querySelectorAll('a')].find(a => a.getAttribute('href') === position.link);
    if (!link) return;
    observer.disconnect();
    if (document.activeElement === document.body) link.focus({ preventScroll: true });
  });
  observer.observe(main, { childList: true, subtree: true });
  signal.addEventListener('abort', () => observer.disconnect());
}

// ESLint's recommended rules for the web UI, which runs in a browser, and for
// all other JavaScript, which runs in Node.js. tools/lint/javascript applies them.
import js from '@eslint/js';
import globals from 'globals';

const webUI = ['internal/ui/static/**'];

export default [
  js.configs.recommended,
  { files: webUI.map((directory) => `${directory}/*.{js,mjs}`), languageOptions: { globals: globals.browser } },
  { ignores: webUI, languageOptions: { globals: globals.node } },
];

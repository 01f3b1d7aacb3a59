// What TypeScript does not look for in the console's script; also for what drives the browser.
export default [
  {
    files: ['web/*.js', '**/*.cjs'],
    languageOptions: { sourceType: 'script' },
    rules: {
      curly: ['error', 'multi-line'], eqeqeq: 'error', 'no-eval': 'error', 'no-implied-eval': 'error', 'no-loss-of-precision': 'error',
      'no-new-func': 'error', 'no-self-compare': 'error', 'no-shadow': 'error', 'no-unused-vars': 'error',
      'no-useless-assignment': 'error', 'no-var': 'error', 'prefer-const': 'error', 'prefer-template': 'error',
    },
  },
];

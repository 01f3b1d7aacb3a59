// Lint rules that TypeScript does not cover, for the console's scripts and the browser test scripts.
export default [
  {
    files: ['web/*.js', '**/*.cjs'],
    rules: {
      curly: ['error', 'multi-line'], eqeqeq: 'error', 'no-eval': 'error', 'no-implied-eval': 'error', 'no-loss-of-precision': 'error',
      'no-new-func': 'error', 'no-self-compare': 'error', 'no-shadow': 'error', 'no-unused-vars': 'error',
      'no-useless-assignment': 'error', 'no-var': 'error', 'prefer-const': 'error', 'prefer-template': 'error',
    },
  },
];

// typescript-eslint needs the API of TypeScript 6, so package.json installs that beside the compiler.
import js from "@eslint/js";
import { defineConfig } from "eslint/config";
import typescript from "typescript-eslint";

export default defineConfig({
  files: ["src/**/*.ts", "test/**/*.ts"],
  extends: [js.configs.recommended, typescript.configs.recommendedTypeChecked],
  languageOptions: { parserOptions: { project: "test/tsconfig.json" } },
  rules: {
    "@typescript-eslint/no-unused-vars": ["error", { ignoreUsingDeclarations: true }],
    // The test runner awaits its tests.
    "@typescript-eslint/no-floating-promises": [
      "error",
      { allowForKnownSafeCalls: [{ from: "package", package: "node:test", name: "test" }] },
    ],
  },
});

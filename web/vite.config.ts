import { existsSync, readFileSync } from "node:fs"
import { defineConfig, type Plugin } from "vite"

/** The licences of what the application contains, beside it. */
function licences(): Plugin {
  return {
    name: "licences",
    generateBundle() {
      const parts = JSON.parse(readFileSync("package.json", "utf8")).dependencies
      const texts = Object.keys(parts).map((name) => {
        const file = `node_modules/${name}/LICENSE`
        if (!existsSync(file)) throw new Error(`${name} has no LICENSE`)
        return `${name}\n\n${readFileSync(file, "utf8").trim()}\n`
      })
      this.emitFile({ type: "asset", fileName: "licences.txt", source: texts.join("\n\n") })
    },
  }
}

export default defineConfig({
  plugins: [licences()],
  build: {
    outDir: "../src/manor/http/pages",
    emptyOutDir: true,
    target: "es2024",
    assetsInlineLimit: 0,
    reportCompressedSize: false,
  },
})

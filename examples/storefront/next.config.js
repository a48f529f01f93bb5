export default {
  output: "standalone",
  env: { VERSION: "1" },
}

/** Structural diff of two schedules. */
export type Change = { path: string; op: "add" | "remove" | "change"; old?: unknown; new?: unknown }

const isObject = (value: unknown): value is Record<string, unknown> =>
  typeof value === "object" && value !== null && !Array.isArray(value)

/** The leaves that differ, sorted by path; lists are compared as wholes. */
export function differences(old: unknown, now: unknown, path = ""): Change[] {
  if (old === now) return []
  if (!isObject(old) || !isObject(now)) {
    return JSON.stringify(old) === JSON.stringify(now) ? [] : [{ path, op: "change", old, new: now }]
  }
  return [...new Set([...Object.keys(old), ...Object.keys(now)])].sort().flatMap((key): Change[] => {
    const here = path === "" ? key : `${path}.${key}`
    if (!(key in old)) return [{ path: here, op: "add", new: now[key] }]
    if (!(key in now)) return [{ path: here, op: "remove", old: old[key] }]
    return differences(old[key], now[key], here)
  })
}

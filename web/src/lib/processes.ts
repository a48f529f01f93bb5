/** Rows of the process table: per-second rates, sorting, filtering and the process tree. */
import type { Process, Processes } from "../api/cantal.ts"

export type Row = {
  pid: number
  name: string
  command: string
  container: string | null
  depth: number
  children: number
  cpu: number // cores
  memory: number
  disk: number // bytes a second, read and written
  threads: number
  started: number
  state: string
}

export type Column = "pid" | "name" | "cpu" | "memory" | "disk" | "threads" | "started"
export type Order = { by: Column; down: boolean }

type Rate = { cpu: number; disk: number }

/** Rates between two responses. A reused PID has none yet. */
export function rates(before: Processes | undefined, now: Processes): Map<number, Rate> {
  const found = new Map<number, Rate>()
  if (before === undefined || now.now <= before.now) return found
  const seconds = (now.now - before.now) / 1000
  const old = new Map(before.processes.map((process) => [process.pid, process]))
  for (const process of now.processes) {
    const was = old.get(process.pid)
    if (was === undefined || was.started !== process.started) continue
    found.set(process.pid, {
      cpu: Math.max(0, process.cpu_seconds - was.cpu_seconds) / seconds,
      disk: Math.max(0, written(process) - written(was)) / seconds,
    })
  }
  return found
}

const written = (process: Process): number => (process.read_bytes ?? 0) + (process.written_bytes ?? 0)

export function rows(
  processes: Process[],
  rate: Map<number, Rate>,
  order: Order,
  filter: string,
  asTree: boolean,
): Row[] {
  const all = processes.map((process) => row(process, rate.get(process.pid)))
  const text = filter.toLowerCase()
  const fits = (one: Row) =>
    text === "" || `${one.pid} ${one.name} ${one.command} ${one.container ?? ""}`.toLowerCase().includes(text)
  const compare = comparing(order)
  if (!asTree || text !== "") return all.filter(fits).sort(compare)
  return tree(all, new Map(processes.map((process) => [process.pid, process.ppid])), compare, order.by)
}

function row(process: Process, rate: Rate | undefined): Row {
  return {
    pid: process.pid,
    name: process.name,
    command: process.cmdline.join(" "),
    container: process.container,
    depth: 0,
    children: 0,
    cpu: rate?.cpu ?? 0,
    memory: process.rss,
    disk: rate?.disk ?? 0,
    threads: process.threads,
    started: process.started,
    state: process.state,
  }
}

function comparing({ by, down }: Order): (a: Row, b: Row) => number {
  const sign = down ? -1 : 1
  return (a, b) => {
    const [x, y] = [a[by], b[by]]
    const difference = typeof x === "string" ? x.localeCompare(y as string) : x - (y as number)
    return sign * difference || a.pid - b.pid
  }
}

const SUMMED = ["cpu", "memory", "disk", "threads"] as const

/** Parents before their children; branches are ordered by the sum of what is below, each row shows its own figures. */
function tree(all: Row[], parentOf: Map<number, number>, compare: (a: Row, b: Row) => number, by: Column): Row[] {
  const byPid = new Map(all.map((one) => [one.pid, one]))
  const below = new Map<number, Row[]>()
  const roots: Row[] = []
  for (const one of all) {
    const parent = parentOf.get(one.pid) ?? 0
    if (parent === one.pid || !byPid.has(parent)) roots.push(one)
    else if (below.has(parent)) below.get(parent)!.push(one)
    else below.set(parent, [one])
  }
  const sums = new Map<number, Row>()
  const sum = (one: Row): Row => {
    const total = { ...one }
    for (const child of below.get(one.pid) ?? []) {
      const part = sum(child)
      for (const name of SUMMED) total[name] += part[name]
    }
    sums.set(one.pid, total)
    return total
  }
  roots.forEach(sum)
  const summed = (SUMMED as readonly string[]).includes(by)
  const inOrder = (some: Row[]) =>
    some.sort((a, b) => (summed ? compare(sums.get(a.pid)!, sums.get(b.pid)!) : compare(a, b)))
  const found: Row[] = []
  const walk = (some: Row[], depth: number) => {
    for (const one of inOrder(some)) {
      const children = below.get(one.pid) ?? []
      found.push({ ...one, depth, children: children.length })
      walk(children, depth + 1)
    }
  }
  walk(roots, 0)
  return found
}

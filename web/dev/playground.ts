/** A mock of the demo's playground API, acting on the simulated cluster. */
import type { Playground as State, PlaygroundEvent } from "../src/api/playground.ts"
import { wave } from "./metrics.ts"
import type { World } from "./world.ts"

type Action = {
  name: string
  title: string
  group: string
  text: () => string
  whyNot: () => string | null
  steps: [after: number, text: string, effect?: () => void][]
}

export class Playground {
  private readonly world: World
  private readonly events: PlaygroundEvent[] = []
  private readonly running = new Set<string>()
  private wanted = 40
  private cut = false
  private readonly actions: Action[]

  constructor(world: World) {
    this.world = world
    const last = world.nodes.at(-1)!
    const isOff = () => world.off.has(last)
    const other = () => world.nodes.find((name) => name !== world.leader && !world.off.has(name)) ?? null
    this.actions = [
      {
        name: "more-load",
        group: "Load",
        title: "More load",
        text: () => `${this.wanted * 2} requests a second instead of ${this.wanted}`,
        whyNot: () => (this.wanted >= 640 ? "this is all two cores can take" : null),
        steps: [
          [0, "twice the load", () => (this.wanted *= 2)],
          [900, "site grows to meet it", () => world.act({ role: "site", action: "scale", daemon: "web", count: 8 })],
        ],
      },
      {
        name: "less-load",
        group: "Load",
        title: "Less load",
        text: () => `${this.wanted / 2} requests a second instead of ${this.wanted}`,
        whyNot: () => (this.wanted <= 10 ? "hardly anybody asks any more" : null),
        steps: [[0, "half the load", () => (this.wanted /= 2)]],
      },
      {
        name: "ship-version",
        group: "Ship",
        title: "Ship version 2",
        text: () => "The guest book gets a new look, a few workers at a time",
        whyNot: () => (world.roles.get("site")!.version === "v1.3" ? "version 2 serves already" : null),
        steps: [
          [
            0,
            "release v1.3 is on every node",
            () => world.act({ role: "site", action: "start_update", version: "v1.3" }),
          ],
          [2000, "the first worker of v1.3 serves"],
        ],
      },
      {
        name: "ship-broken",
        group: "Ship",
        title: "Ship a broken version",
        text: () => "Its workers never become ready; watch it roll back by itself",
        whyNot: () => null,
        steps: [
          [0, "release v1.4 is on every node"],
          [1500, "its first worker does not become ready"],
          [2500, "v1.2 never stopped serving"],
        ],
      },
      {
        name: "kill-process",
        group: "Break",
        title: "Kill a process",
        text: () => "One worker gets a KILL; lithos starts it again",
        whyNot: () => null,
        steps: [
          [0, "site/web-a.0 on node1 was killed"],
          [800, "it serves again"],
        ],
      },
      {
        name: "kill-leader",
        group: "Break",
        title: "Kill the leader's verwalter",
        text: () => `verwalter on ${world.leader ?? "nobody"} is killed; another node takes over`,
        whyNot: () => (world.leader === null ? "nobody leads" : null),
        steps: [
          [0, "nobody leads", () => (world.leader = null)],
          [1700, "another node leads", () => (world.leader = other() ?? last)],
        ],
      },
      {
        name: "kill-node",
        group: "Break",
        title: "Kill a node",
        text: () => `${last} loses its power; its workers start elsewhere`,
        whyNot: () => (isOff() ? `${last} is off already` : null),
        steps: [
          [0, `${last} has no power`, () => world.off.set(last, Date.now())],
          [3100, `no load balancer asks ${last} any more`],
        ],
      },
      {
        name: "cut-network",
        group: "Break",
        title: "Cut the network in two",
        text: () => `${last} cannot reach the others; both sides go on`,
        whyNot: () => (this.cut ? "it is cut already" : null),
        steps: [[0, "the network is cut", () => (this.cut = true)]],
      },
      {
        name: "bring-back",
        group: "Repair",
        title: "Bring everything back",
        text: () => "Power and network for all nodes",
        whyNot: () => (this.cut || isOff() ? null : "nothing is missing"),
        steps: [
          [0, "power and network are back", () => ((this.cut = false), world.off.clear())],
          [1200, "all nodes know each other again"],
        ],
      },
    ]
  }

  readonly routes: [string, RegExp, (request: { params: URLSearchParams }, ...parts: string[]) => unknown][] = [
    ["GET", /^\/playground\/state$/, () => this.state()],
    [
      "GET",
      /^\/playground\/events$/,
      ({ params }) => ({ events: this.events.filter((event) => event.number > Number(params.get("after") ?? 0)) }),
    ],
    ["POST", /^\/playground\/actions\/(.+)$/, (_, name) => this.press(name!)],
  ]

  private state(): State {
    const now = Date.now()
    const failed = this.world.off.size > 0 && now - Math.max(...this.world.off.values()) < 1500 ? 2 : 0
    return {
      now,
      site: "http://127.0.0.1:8000/",
      book: true,
      nodes: this.world.nodes.map((name, i) => ({
        name,
        state: this.world.off.has(name) ? "off" : "running",
        side: this.cut && i === this.world.nodes.length - 1 ? 1 : 0,
      })),
      load: {
        wanted: this.wanted,
        done: this.wanted - failed,
        failed,
        latency: 9 + 6 * wave("latency", now / 1000),
        failed_total: failed,
      },
      actions: this.actions.map(({ name, title, group, text, whyNot }) => ({
        name,
        title,
        group,
        text: text(),
        possible: whyNot() === null,
        why_not: whyNot(),
        running: this.running.has(name),
      })),
    }
  }

  private press(name: string): { event: number } | Error {
    const action = this.actions.find((one) => one.name === name)
    if (action === undefined) return new Error(`there is no button ${name}`)
    const whyNot = action.whyNot()
    if (whyNot !== null || this.running.has(name)) return new Error(whyNot ?? "it is being done")
    this.running.add(name)
    const first = this.events.length + 1
    action.steps.forEach(([after, text, effect], index) => {
      const isLast = index === action.steps.length - 1
      const step = () => {
        effect?.()
        this.events.push({
          number: this.events.length + 1,
          at: Date.now(),
          action: name,
          text,
          after,
          state: isLast ? "done" : "running",
        })
        if (isLast) this.running.delete(name)
      }
      if (after === 0) step()
      else setTimeout(step, after).unref()
    })
    return { event: first }
  }
}

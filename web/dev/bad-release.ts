/** An incident of the simulated project: the last of six quick releases fails two thirds of its requests, and stays. */
import type { ReleaseInfo, Verdict } from "../src/api/types.ts"
import type { Outage } from "./traffic.ts"
import { idOf, PROJECT, type World } from "./world.ts"

const VERSIONS = [7, 6, 5, 4, 3, 2].map((number) => `v20270102.${number}`)
const [BAD, GOOD] = VERSIONS as [string, string]
const APART_MS = 15_000
const KEPT_BECAUSE = "the schema of `db` has changed"

export type BadRelease = { releases: ReleaseInfo[]; outage: Outage }

export function deployBadRelease(world: World): void {
  const now = Date.now()
  const since = now - 600_000
  Object.assign(world.roles.get(PROJECT)!, { version: BAD, previous: GOOD, versions: VERSIONS.slice(0, 3) })
  for (const instance of world.placed) if (instance.role === PROJECT) instance.version = BAD
  world.badRelease = {
    releases: VERSIONS.map((version, age) => describeRelease(version, age, since - age * APART_MS)),
    outage: { from: since, to: now, version: BAD, errorRate: 12, requestRate: 18 },
  }
  const worse = { kind: "release_worse", role: PROJECT, subject: "web" }
  world.report({
    ...worse,
    since,
    message: `shop: ${BAD} is worse than ${GOOD}: web now fails 67% of its requests with a server error`,
    remedy: `It was not rolled back, because ${KEPT_BECAUSE}. Deploy a fix, or roll back if that is safe.`,
    command: `manor rollback -p shop ${GOOD}`,
  })
  world.report({
    ...worse,
    kind: "requests_failing",
    message: "shop: web fails 67% of its requests with a server error",
    remedy: "Read its output. If a release caused this, roll back.",
    command: "manor logs -p shop web",
    part_of: worse,
    is_redundant: true,
  })
}

function describeRelease(version: string, age: number, since: number): ReleaseInfo {
  const isBad = version === BAD
  const replaced: Verdict = { version, compared_with: VERSIONS[age + 1] ?? "v1", outcome: "superseded", since }
  const worse: Verdict = {
    ...replaced,
    outcome: "worse",
    until: since + 15_000,
    service: "web",
    reason: "web failed 170 of 270 requests (before: 0 of 6000)",
    kept_because: KEPT_BECAUSE,
    evidence: [{ service: "web", old: { requests: 6000 }, new: { requests: 270, errors: 170 } }],
  }
  return {
    version,
    result: isBad ? "current" : "replaced",
    kept: age < 3,
    origin: { deployer: "ann@example.com", deployed_at: since, commit: idOf(version), subject: "Edit a template" },
    periods: [{ since, until: isBad ? null : since + APART_MS }],
    changes: [{ service: "web", kind: "updated" }],
    verdict: isBad ? worse : replaced,
  }
}

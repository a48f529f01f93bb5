/** What happens to a project's services in an update, after a bad release, and if a node dies. */
import { receivers } from "../api/cantal.ts"
import { useData } from "../api/polling.ts"
import type { Effect, Guarantee, Topic } from "../api/types.ts"
import { Prose } from "./prose.tsx"

const TOPICS: Record<Topic, string> = {
  update: "In an update",
  "bad release": "If a release starts, but is worse",
  "node failure": "If a service’s node dies",
}

/** With these effects, a bad release may stay until somebody acts on its alert. */
const ALERTING: Effect[] = ["only reported", "rolled back if that is safe"]

const LABELS: Partial<Record<Effect, string>> = {
  "only reported": "not rolled back",
  "rolled back if that is safe": "rolled back if the schema is unchanged",
}

export function Guarantees({ guarantees }: { guarantees: Guarantee[] }) {
  const reliesOnAlerts = guarantees.some(({ effect }) => ALERTING.includes(effect))
  const lacksReceivers = useData(reliesOnAlerts ? receivers() : null)?.receivers.length === 0
  if (guarantees.length === 0) return null
  return (
    <section aria-labelledby="guarantees">
      <h2 id="guarantees">Guarantees</h2>
      <dl class="guarantees">
        {Object.entries(TOPICS).map(([topic, title]) => (
          <div key={topic}>
            <dt class="soft">{title}</dt>
            {guarantees
              .filter((guarantee) => guarantee.topic === topic)
              .map((guarantee) => (
                <Outcome key={guarantee.services[0]} {...guarantee} />
              ))}
            {topic === "bad release" && lacksReceivers && (
              <dd>
                <Prose text="Nobody receives alerts. Run `manor alerts add URL`." />
              </dd>
            )}
          </div>
        ))}
      </dl>
    </section>
  )
}

function Outcome({ services, effect, detail, loss, remedy }: Guarantee) {
  return (
    <dd class="breaks">
      {services.join(", ")}: <strong>{LABELS[effect] ?? effect}</strong>
      {detail && (
        <div class="small">
          <Prose text={detail} />
        </div>
      )}
      {loss && (
        <div class="small">
          <Prose text={loss} />
        </div>
      )}
      {remedy && (
        <div class="small soft">
          <Prose text={remedy} />
        </div>
      )}
    </dd>
  )
}

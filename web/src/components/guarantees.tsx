/** What happens to a project's services in an update, after a bad release, and if a node dies. */
import type { Guarantee, Topic } from "../api/types.ts"
import { Prose } from "./prose.tsx"

const TOPICS: Record<Topic, string> = {
  update: "In an update",
  "bad release": "If a release starts, but is worse",
  "node failure": "If a service’s node dies",
}

export function Guarantees({ guarantees }: { guarantees: Guarantee[] }) {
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
          </div>
        ))}
      </dl>
    </section>
  )
}

function Outcome({ services, effect, detail, loss, remedy }: Guarantee) {
  return (
    <dd class="breaks">
      {services.join(", ")}: <strong>{effect}</strong>
      {detail && <Prose text={` (${detail})`} />}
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

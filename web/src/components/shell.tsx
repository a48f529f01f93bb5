/** What surrounds every page: the error banner, the error boundary, the user menu and the sign-in form. */
import { Component, type ComponentChildren } from "preact"
import { useState } from "preact/hooks"
import { RequestError, setBearerToken } from "../api/http.ts"
import { connection, refreshAll, useConnection, useData, useNow } from "../api/polling.ts"
import { login, logout, whoami } from "../api/verwalter.ts"
import { duration, time } from "../lib/format.ts"
import { go } from "../lib/router.ts"
import { notice } from "./dialog.tsx"

const OFFLINE_AFTER_MS = 4000

/** Lists the failed requests of `useData`, or says that the agent is unreachable altogether. */
export function ErrorBanner() {
  const { offline, lastResponse, errors, signedOut } = useConnection()
  const age = useNow() - lastResponse
  if (offline && age >= OFFLINE_AFTER_MS)
    return (
      <p class="banner" role="status">
        <strong>{location.host} does not respond.</strong> This data is from {time(lastResponse)}, {duration(age)} ago.
      </p>
    )
  if (signedOut || errors.size === 0) return null
  return (
    <p class="banner warning" role="status">
      {[...new Set([...errors].map((one) => one.text))].join(" ")}
    </p>
  )
}

/** Keeps a rendering error within its page. */
export class ErrorBoundary extends Component<{ children: ComponentChildren }, { problem: string | null }> {
  override state = { problem: null }
  static getDerivedStateFromError = (error: unknown) => ({ problem: String(error) })

  render() {
    if (this.state.problem === null) return this.props.children
    return (
      <p class="critical" role="alert">
        This page failed to render: {this.state.problem}
      </p>
    )
  }
}

const UNNAMED_USERS = ["anonymous", "local"]

/** Hidden if the cluster needs no tokens. */
export function UserMenu() {
  const who = useData(whoami())
  if (!who?.name || UNNAMED_USERS.includes(who.name)) return null
  const leave = () =>
    logout().then(
      () => connection.setSignedOut(true),
      (error: Error) => notice(`Could not sign out: ${error.message}`),
    )
  return (
    <span class="person small soft">
      {who.name}, {who.role} <button onClick={leave}>Sign out</button>
    </span>
  )
}

async function signIn(token: string): Promise<void> {
  try {
    await login(token)
  } catch (problem) {
    if (!(problem instanceof RequestError && (problem.status === 404 || problem.status === 405))) throw problem
    setBearerToken(token) // cantal has no /v1/login
  }
  connection.setSignedOut(false)
  refreshAll()
}

export function SignIn() {
  const [problem, setProblem] = useState<string | null>(null)
  const submit = async (event: SubmitEvent) => {
    event.preventDefault()
    const token = new FormData(event.currentTarget as HTMLFormElement).get("token")
    try {
      await signIn(String(token).trim())
    } catch (error) {
      setProblem((error as Error).message)
    }
  }
  return (
    <section>
      <h1>Sign in</h1>
      <p>
        Enter an API token, or run <code>manor pages</code> in your project's directory for a link that signs you in.
      </p>
      <form class="row" onSubmit={submit}>
        <input type="text" name="username" autocomplete="username" value={location.host} hidden readOnly />
        <label for="token">Token</label>
        <input id="token" name="token" type="password" autocomplete="current-password" required size={40} />
        <button class="main">Sign in</button>
      </form>
      {problem !== null && (
        <p class="critical" role="alert">
          {problem}
        </p>
      )}
    </section>
  )
}

/** A link such as `/#token=...` signs in; the token is removed from the URL at once. */
export async function signInByLink(): Promise<void> {
  const token = new URLSearchParams(location.hash.slice(1)).get("token")
  if (token === null) return
  go(location.pathname + location.search, "replace")
  await signIn(token).catch(() => connection.setSignedOut(true))
}

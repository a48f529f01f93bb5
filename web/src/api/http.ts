/** HTTP requests to the agent that served this page. */
import { noteDate } from "./clock.ts"

export class RequestError extends Error {
  /** The HTTP status, or 0 if there was no response. */
  readonly status: number

  constructor(status: number, text: string) {
    super(text)
    this.status = status
  }
}

/** Something to poll, `every` so many milliseconds. Resources with equal keys share their requests. */
export type Resource<T> = {
  key: string
  label: string // for error messages
  timeout?: number // ms, instead of TIMEOUT_MS
  every: number
  load: (before: T | undefined, stop: AbortSignal) => Promise<T>
}

export type Params = Record<string, string | number | null | undefined>

export const TIMEOUT_MS = 10_000
const ACTION_TIMEOUT_MS = 160_000 // the server gives up after at most 150 s

let token: string | null = null

/** For an agent without `/v1/login`: send the token with every request, and store it nowhere. */
export function setBearerToken(text: string | null): void {
  token = text
}

/** Appends the parameters that have a value. */
export function withParams(path: string, params: Params): string {
  const query = new URLSearchParams()
  for (const [name, value] of Object.entries(params)) if (value) query.set(name, String(value))
  return query.size > 0 ? `${path}?${query}` : path
}

export async function request(path: string, options: RequestInit = {}): Promise<Response> {
  const headers = new Headers(options.headers)
  if (token !== null) headers.set("Authorization", `Bearer ${token}`)
  const signal = options.signal ?? AbortSignal.timeout(TIMEOUT_MS)
  const sentAt = Date.now()
  let response: Response
  try {
    response = await fetch(path, { cache: "no-store", ...options, headers, signal })
  } catch {
    throw new RequestError(0, signal.aborted ? "the request timed out" : "the connection failed")
  }
  noteDate(response.headers.get("Date"), sentAt)
  if (response.ok || response.status === 304) return response
  throw new RequestError(response.status, await errorText(response))
}

async function errorText(response: Response): Promise<string> {
  try {
    const document = await response.json()
    if (typeof document.error === "string") return document.error
  } catch {} // a proxy's error page is not JSON
  return `HTTP ${response.status} ${response.statusText}`.trim()
}

export async function post<T>(path: string, document: unknown): Promise<T | null> {
  const body = JSON.stringify(document)
  const headers = { "Content-Type": "application/json" }
  const response = await request(path, {
    method: "POST",
    body,
    headers,
    signal: AbortSignal.timeout(ACTION_TIMEOUT_MS),
  })
  return response.status === 204 ? null : await response.json()
}

/** A JSON resource. It is polled with its ETag, so an unchanged response is neither sent nor rendered. */
export function read<T>(label: string, path: string, every = 2000): Resource<T> {
  let tag: string | null = null
  return {
    key: path,
    label,
    every,
    async load(before, stop) {
      const headers: HeadersInit = tag !== null && before !== undefined ? { "If-None-Match": tag } : {}
      const response = await request(path, { headers, signal: stop })
      if (response.status === 304 && before !== undefined) return before
      const data = await response.json()
      tag = response.headers.get("ETag") // only now: a body that was cut off must be fetched again
      return data
    },
  }
}

import { setTimeout as sleep } from "node:timers/promises"

const ANSWER = "Wash it by hand in cold water, press it in a towel, and dry it flat."

/** Streams the answer over eight seconds, as a language model would. */
export function POST() {
  const headers = { "Content-Type": "text/event-stream", "Cache-Control": "no-cache, no-transform" }
  return new Response(ReadableStream.from(events()), { headers })
}

async function* events() {
  for (const word of ANSWER.split(" ")) {
    yield Buffer.from(`data: ${word}\n\n`)
    await sleep(500)
  }
}

"use client"
import { useState } from "react"

export default function Assistant() {
  const [answer, setAnswer] = useState("")
  const [isBusy, setBusy] = useState(false)

  async function ask() {
    setAnswer("")
    setBusy(true)
    try {
      for await (const word of words()) setAnswer((text) => `${text} ${word}`)
    } catch {
      setAnswer((text) => `${text} (failed)`)
    }
    setBusy(false)
  }

  return (
    <p>
      <button disabled={isBusy} onClick={ask}>
        How do I wash it?
      </button>
      <output aria-busy={isBusy}>{answer}</output>
    </p>
  )
}

/** Yields the data of each server-sent event. EventSource cannot send a POST. */
async function* words() {
  const response = await fetch("/api/ask", { method: "POST" })
  if (!response.ok) throw new Error(`status ${response.status}`)
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader()
  let rest = ""
  for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
    const events = (rest + chunk.value).split("\n\n")
    rest = events.pop()
    yield* events.map((event) => event.replace("data: ", ""))
  }
}

/** A message of the server, in which backticks mark names and commands. Everything stays text. */
export function Prose({ text }: { text: string }) {
  const parts = text.split(/`([^`]+)`/)
  return <>{parts.map((part, index) => (index % 2 === 1 ? <code>{part}</code> : part))}</>
}

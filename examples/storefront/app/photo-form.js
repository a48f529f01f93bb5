"use client"
import { useActionState } from "react"
import { upload } from "./actions.js"

export default function PhotoForm() {
  const [{ name, error }, action, isPending] = useActionState(upload, {})
  return (
    <form action={action} aria-busy={isPending}>
      <label>
        Your photo, up to 1 MB <input type="file" name="photo" accept="image/jpeg,image/png,image/webp" required />
      </label>
      <button disabled={isPending}>Upload</button>
      {error && <p>{error}</p>}
      {name && <img src={`/photos/${name}`} alt="Your upload" width={200} />}
    </form>
  )
}

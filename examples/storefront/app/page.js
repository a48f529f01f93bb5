import { db } from "../lib/db.js"
import Assistant from "./assistant.js"
import PhotoForm from "./photo-form.js"
import Sizes from "./sizes.js"

export const dynamic = "force-dynamic"

export default async function Page() {
  const { rows } = await db.query("select count(approved_at) as approved from photos")
  return (
    <main data-version={process.env.VERSION}>
      <h1>Wool jumper</h1>
      <Sizes />
      <Assistant />
      <p>{`Approved photos: ${rows[0].approved}`}</p>
      <PhotoForm />
    </main>
  )
}

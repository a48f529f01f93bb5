"use server"
import { db } from "../lib/db.js"
import { savePhoto } from "../lib/photos.js"

/** Stores the form's photo, and returns its name or an error. */
export async function upload(_previous, form) {
  const name = await savePhoto(form.get("photo"))
  if (name === null) return { error: "Choose a JPEG, PNG or WebP file." }
  await db.query("insert into photos (name) values ($1)", [name])
  return { name }
}

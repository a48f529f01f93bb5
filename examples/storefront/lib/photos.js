import { randomUUID } from "node:crypto"
import { readFile, writeFile } from "node:fs/promises"

const DIRECTORY = "/app/uploads"
const NAME = /^[0-9a-f-]{36}\.(jpeg|png|webp)$/

/** Stores an uploaded file and returns its new name, or null if it is no photo. */
export async function savePhoto(file) {
  const name = `${randomUUID()}.${file.type.replace("image/", "")}`
  if (!NAME.test(name)) return null
  await writeFile(`${DIRECTORY}/${name}`, await file.bytes(), { flush: true })
  return name
}

/** Returns a stored photo's bytes, or null. */
export async function readPhoto(name) {
  if (!NAME.test(name)) return null
  try {
    return await readFile(`${DIRECTORY}/${name}`)
  } catch (error) {
    if (error.code === "ENOENT") return null
    throw error
  }
}

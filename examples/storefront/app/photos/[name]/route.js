import { readPhoto } from "../../../lib/photos.js"

export async function GET(_request, { params }) {
  const { name } = await params
  const photo = await readPhoto(name)
  if (photo === null) return new Response("no such photo", { status: 404 })
  const headers = { "Content-Type": `image/${name.split(".")[1]}`, "X-Content-Type-Options": "nosniff" }
  return new Response(photo, { headers })
}

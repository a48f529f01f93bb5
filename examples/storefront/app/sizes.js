"use client"
import dynamic from "next/dynamic"
import { useEffect, useState } from "react"

// The browser fetches this script on the click, which may come days after the page.
const SizeGuide = dynamic(() => import("./size-guide.js"), { loading: () => <p>Loading…</p> })

export default function Sizes() {
  const [isOpen, setOpen] = useState(false)
  const [isHydrated, setHydrated] = useState(false)
  useEffect(() => setHydrated(true), [])
  if (isOpen) return <SizeGuide />
  return (
    <button disabled={!isHydrated} onClick={() => setOpen(true)}>
      {`Show the sizes of version ${process.env.VERSION}`}
    </button>
  )
}

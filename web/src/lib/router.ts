/** Client-side routing. The URL holds all view state, and links are ordinary anchors. */
import { useEffect, useState } from "preact/hooks"
import { withParams, type Params } from "../api/http.ts"

export type Route = { page: string; params: URLSearchParams }

const read = (): Route => ({ page: location.pathname.slice(1), params: new URLSearchParams(location.search) })

export const link = (page: string, params: Params = {}): string => withParams(`/${page}`, params)

const MOVED = "manor-moved"

export function go(to: string, how: "push" | "replace" = "push"): void {
  if (how === "push") history.pushState(null, "", to)
  else history.replaceState(null, "", to)
  dispatchEvent(new Event(MOVED))
}

/** A link to the current page with some parameters changed; an empty value removes one. */
export function linkHere(changes: Params): string {
  const { page, params } = read()
  return link(page, { ...Object.fromEntries(params), ...changes })
}

export const setParams = (changes: Params, how: "push" | "replace" = "replace"): void => go(linkHere(changes), how)

export function useRoute(): Route {
  const [route, setRoute] = useState(read)
  useEffect(() => {
    const moved = () => setRoute(read())
    addEventListener("popstate", moved)
    addEventListener(MOVED, moved)
    return () => (removeEventListener("popstate", moved), removeEventListener(MOVED, moved))
  }, [])
  return route
}

/** Handles clicks on internal links without a page load. */
export function followLinks(): void {
  document.addEventListener("click", (event) => {
    if (
      event.defaultPrevented ||
      event.button !== 0 ||
      event.metaKey ||
      event.ctrlKey ||
      event.shiftKey ||
      event.altKey
    )
      return
    const anchor = (event.target as Element).closest?.("a")
    if (anchor == null || anchor.target !== "" || anchor.origin !== location.origin || anchor.hasAttribute("download"))
      return
    if (anchor.hash !== "" || anchor.dataset["plain"] !== undefined) return
    event.preventDefault()
    if (anchor.href !== location.href) go(anchor.pathname + anchor.search)
    scrollTo(0, 0)
  })
}

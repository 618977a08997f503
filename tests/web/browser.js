// Starts Chromium, uses pages with the keyboard, and checks what every page must fulfill. The
// scripts of this directory are started by the Go tests.

import { readdirSync, writeFileSync, writeSync } from 'node:fs'
import { createInterface } from 'node:readline'
import axe from 'axe-core'
import { chromium } from 'playwright-core'

const isLong = process.env.TUMBLER_LONG === '1' // as in `make ci`
const pictures = process.env.PICTURES // directory for pictures of all pages that are checked; '': none
const wrong = [] // what check has found
const answers = createInterface({ input: process.stdin })[Symbol.asyncIterator]()

/** Calls a function of the Go test that has started this script, and returns its result. */
export async function call(name, ...args) {
  writeSync(3, JSON.stringify({ name, args }) + '\n')
  const { value, done } = await answers.next()
  if (done) throw new Error('the Go test has ended')
  return JSON.parse(value)
}

// As root Chromium runs only without its sandbox.
const browser = await chromium.launch({ executablePath: process.env.CHROMIUM, chromiumSandbox: process.getuid() !== 0 })

/** Opens a window with its own cookies. An error on one of its pages ends the script. */
export async function open() {
  const context = await browser.newContext({ ignoreHTTPSErrors: true, viewport: { width: 1440, height: 820 } })
  context.setDefaultTimeout(120_000) // the machine may be busy with other tests
  context.on('weberror', error => { throw error.error() })
  context.on('console', message => {
    if (message.text().includes('Content Security Policy')) throw new Error(`${message.page().url()}: ${message.text()}`)
  })
  return context.newPage()
}

/** Runs a part of the script, and prints how long it took. If it fails, step prints what the page shows. */
export async function step(page, name, run) {
  const start = Date.now()
  try {
    await run()
  } catch (error) {
    console.error(`${name}: ${error.stack}\n${page.url()} shows:\n${await page.locator('body').ariaSnapshot()}`)
    process.exit(1)
  }
  console.error(`${((Date.now() - start) / 1000).toFixed(1).padStart(6)} s  ${name}`)
}

/** Ends the script. It fails if check has found something. */
export async function close() {
  await browser.close()
  process.stdin.destroy()
  if (pictures) {
    const names = readdirSync(pictures).filter(name => name.endsWith('.png'))
    writeFileSync(`${pictures}/index.html`, names.map(name => `<h2>${name}</h2><img src="${name}">\n`).join(''))
  }
  if (wrong.length) {
    console.error(wrong.join('\n'))
    process.exitCode = 1
  }
}

/** Waits until the page has a headline. */
export const headline = (page, name) => page.getByRole('heading', { level: 1, name }).waitFor()

/** Presses Tab until an element has the focus, and then a key, as people do who have no mouse. */
export async function press(page, locator, key = 'Enter') {
  await locator.waitFor()
  for (let tabs = 0; !await locator.evaluate(element => element === document.activeElement); tabs++) {
    if (tabs > 300) throw new Error(`the Tab key does not lead to ${locator}`)
    await page.keyboard.press('Tab')
  }
  await page.keyboard.press(key)
}

/** Types text into a field, with the keyboard alone. */
export async function type(page, label, text) {
  await press(page, page.getByLabel(label), 'Control+a')
  await page.keyboard.type(text)
}

/** Types text into the field that has the focus since the page appeared, and presses Enter. */
export async function enter(page, text) {
  await page.locator('input:focus').waitFor()
  await page.keyboard.type(text + '\n')
}

const above = 'dialog:modal, :popover-open'
const usable = 'a[href], :is(button, input, select, textarea):enabled, summary'

/**
 * Checks a page, or the dialog or menu above it, on a phone and on a large screen, light and dark.
 * The short form checks only the widths on a phone, and no dark colors. close reports what is wrong.
 */
export async function check(page, name) {
  const report = problem => wrong.push(`${name}, ${problem}`)
  if (!await page.evaluate('"axe" in window')) await page.evaluate(axe.source)
  for (const width of [360, 390, 1280, 1440]) {
    await page.setViewportSize({ width, height: 820 })
    const wide = await page.evaluate(() => document.documentElement.scrollWidth)
    if (wide > width) report(`${width} pixels: the page scrolls sideways, since it is ${wide} pixels wide`)
    const tooWide = await page.evaluate(() => [...document.querySelectorAll('.card, .register')].filter(e => e.scrollWidth > e.clientWidth + 1).map(e => e.innerText.slice(0, 60)))
    for (const text of tooWide) report(`${width} pixels: this is wider than its box: ${text}`)
    for (const problem of await page.evaluate(hardToRead)) report(`${width} pixels: ${problem}`)
    const thorough = isLong || pictures
    if (width !== 1440 && !(thorough && width === 390)) continue
    for (const colorScheme of thorough ? ['light', 'dark'] : ['light']) {
      await page.emulateMedia({ colorScheme })
      // On a phone the colors are the same.
      if (colorScheme === 'light' || width === 1440) for (const problem of await runAxe(page, colorScheme === 'dark')) report(`${width} pixels, ${colorScheme}: ${problem}`)
      if (pictures) {
        const file = `${name}, ${width}, ${colorScheme}`.replace(/[^A-Za-z0-9]+/g, '-')
        await page.screenshot({ path: `${pictures}/${file}.png`, fullPage: !await page.locator('dialog:modal').count() })
      }
    }
    for (const problem of await reach(page)) report(`${width} pixels: ${problem}`)
    await page.evaluate(() => { document.activeElement.blur(); scrollTo(0, 0) })
  }
}

/** Runs in the page. It returns times for machines, broken addresses, and too many notifications. */
function hardToRead() {
  const found = []
  const texts = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT)
  for (let text; (text = texts.nextNode());) {
    if (text.parentElement.closest('code, pre, textarea')) continue
    if (/\d{4}-\d\d-\d\dT\d\d:/.test(text.data)) found.push(`this time is not for people: ${text.data}`)
    if (!text.parentElement.closest('table') || !/^(https?:\S+|\S+:\d+|\d+(\.\d+){3})$/.test(text.data)) continue
    const range = new Range()
    range.selectNode(text)
    if (new Set([...range.getClientRects()].map(line => line.top)).size > 1) found.push(`this address breaks: ${text.data}`)
  }
  if (document.querySelectorAll('#notifications li:not(details li)').length > 3) found.push('notifications fill the page')
  return found
}

function runAxe(page, onlyColors) {
  return page.evaluate(async ({ above, onlyColors }) => {
    const options = { preload: false, resultTypes: ['violations'], ...onlyColors && { runOnly: ['color-contrast'] } }
    const { violations } = await window.axe.run(document.querySelector(above) ?? document, options)
    return violations.flatMap(({ id, nodes }) => nodes.map(node => `${id}: ${node.html.slice(0, 200)}\n    ${node.failureSummary}`))
  }, { above, onlyColors })
}

/** Returns what nobody can reach with the Tab key, and what does not show that it has the focus. */
async function reach(page) {
  await page.evaluate(() => {
    window.reached = new Set()
    document.addEventListener('focusin', event => window.reached.add(event.target))
  })
  const root = await page.locator(above).count() ? page.locator(above) : page.locator('body')
  const elements = root.locator(usable).filter({ visible: true })
  await elements.first().focus()
  // The Tab key is held down. This is ten times as fast as pressing it again and again.
  const stops = await elements.count() + 7 * await root.locator('input[type^="date"]').count() // each part of a date is a stop
  await Promise.all(Array.from({ length: stops + 2 }, () => page.keyboard.down('Tab')))
  await page.keyboard.up('Tab')
  return root.evaluate((root, usable) => {
    const name = e => e.outerHTML.slice(0, 200)
    const all = [...root.querySelectorAll(usable)]
    const shown = all.filter(e => e.checkVisibility({ visibilityProperty: true }) && (e.type !== 'radio' || e.checked))
    return shown.flatMap(e => {
      if (!window.reached.has(e)) return `the Tab key does not lead to ${name(e)}`
      e.focus({ focusVisible: true })
      return getComputedStyle(e).outlineStyle === 'none' ? `nothing shows the focus of ${name(e)}` : []
    })
  }, usable)
}

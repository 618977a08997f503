// Checks every page in each of its states.

import { call, check, close, enter, headline, open, press, step } from './browser.js'

const { states, apiKey } = await call('states')
const opened = new Set() // labels of the buttons that open something

// Two windows use both processors of a small machine.
const signedIn = states.filter(state => !state.anonymous)
await Promise.all([1, 2].map(async number => {
  const page = await open()
  await step(page, 'sign in', async () => {
    await page.goto(states[0].url)
    await enter(page, apiKey)
    await headline(page, 'All five')
  })
  if (number === 1) await step(page, 'choose a key ring, and open a dialog from the menu of its key', async () => {
    await page.goto(states[0].url + 'keys')
    await page.locator('search').getByLabel('Key ring').selectOption('payments')
    await page.getByText('Four keys on this page').waitFor()
    await press(page, page.getByRole('link', { name: 'orders-eu' }))
    await press(page, page.getByRole('button', { name: 'Actions' }))
    await press(page, page.getByRole('button', { name: 'Move to key ring…' }))
    await page.getByRole('dialog', { name: 'Move orders-eu to another key ring' }).waitFor()
  })
  await showAll(page, signedIn)
}))
await showAll(await open(), states.filter(state => state.anonymous))
await close()

async function showAll(page, left) {
  for (let state; (state = left.shift());) await step(page, state.name, () => show(page, state))
}

async function show(page, { name, url, send }) {
  await page.goto(url)
  if (send) {
    await page.locator('dialog:modal form').evaluate((form, fields) => Object.entries(fields).forEach(([name, value]) => { form.elements[name].value = value }), send)
    await Promise.all([page.waitForEvent('load'), press(page, page.locator('dialog:modal .main'))])
  }
  await check(page, name)
  if (await page.locator('dialog:modal').count()) return
  // Dialogs and menus open with the keyboard, and close with Escape.
  const phone = () => page.setViewportSize({ width: 390, height: 820 })
  await phone()
  const openers = page.locator('[command="show-modal"]:enabled, [popovertarget]:enabled').filter({ visible: true })
  for (const label of await openers.allTextContents()) {
    if (opened.has(label)) continue
    opened.add(label)
    await press(page, openers.filter({ hasText: label }).first())
    const shown = page.locator('dialog:modal, :popover-open')
    await shown.waitFor()
    await check(page, `${name}, ${label.replace('···', 'actions')}`)
    await phone()
    await page.keyboard.press('Escape')
    await shown.waitFor({ state: 'hidden' })
  }
}

// Pages work without this script. It copies commands, makes dialogs modal, and says when a page no
// longer gets updates.

document.addEventListener('click', async event => {
  const button = event.target.closest('button');
  if (button?.hasAttribute('data-copy')) {
    await navigator.clipboard.writeText(button.previousElementSibling.textContent);
    button.textContent = 'Copied';
  }
  // Browsers before 2026 may not know the attribute command.
  if (button?.hasAttribute('command') && !('command' in button)) {
    const dialog = document.getElementById(button.getAttribute('commandfor'));
    button.getAttribute('command') === 'close' ? dialog.close() : dialog.showModal();
  }
});

// The address of a page can ask for an open dialog.
for (const dialog of document.querySelectorAll('dialog[open]')) {
  dialog.close();
  dialog.showModal();
}

// To load the page with a new secret again would send its form again, and so replace the API key.
if (document.getElementById('secret')) history.replaceState(null, '', location.href);

// A page on which an action has to wait loads itself again when the time has come, but not while
// somebody uses a dialog.
const reloadWhenIdle = () => document.querySelector('dialog[open]') ? setTimeout(reloadWhenIdle, 1000) : location.replace(location.pathname);
const waiting = document.querySelector('[data-reload-after]');
if (waiting) setTimeout(reloadWhenIdle, waiting.dataset.reloadAfter * 1000);

// The node sends something at least every 10 seconds, except to a page that nobody can see.
let timer;
const setLost = lost => document.documentElement.classList.toggle('lost', lost);
const waitForNews = () => {
  clearTimeout(timer);
  timer = setTimeout(() => setLost(!document.hidden), 25000);
};
if (document.querySelector('.when-lost')) waitForNews();
const gotNews = () => {
  setLost(false);
  waitForNews();
};
document.addEventListener('htmx:sse:after:message', gotNews);
document.addEventListener('htmx:after:request', event => event.detail.ctx.response.status === 200 && gotNews());
document.addEventListener('htmx:sse:error', event => {
  if ([401, 403].includes(event.detail.status)) location.reload(); // the session has ended, or its roles have expired
  setLost(true);
});

// After `tumbler tke app` has ended, another program may listen on its port. So its page removes
// the forms, and does not connect again.
let isLeaving = false;
addEventListener('submit', () => { isLeaving = true; });
const ended = document.querySelector('.when-ended');
if (ended) for (const name of ['htmx:sse:close', 'htmx:error']) document.addEventListener(name, () => {
  document.getElementById('live').inert = true;
  // Firefox ends the live updates as soon as a form is sent, and then waits for the next page.
  setTimeout(() => {
    ended.hidden = false;
    document.getElementById('live').replaceChildren();
  }, isLeaving ? 30000 : 0);
});

// The address has the search, so that the Back button of the browser finds it again.
document.querySelector('search')?.addEventListener('input', event => history.replaceState(null, '', '?' + new URLSearchParams(new FormData(event.target.form))));
document.querySelector('search')?.addEventListener('htmx:error', event => {
  if (event.detail.error?.name !== 'AbortError') document.getElementById('search-failed').hidden = false; // a newer search aborts an older one
});

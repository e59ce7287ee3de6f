// The status page's login. Every request to the node goes through fetchFromNode, which adds it.
//
// The page has its own form, because the browser's login box can't say what is wrong or log out, and
// each poll opens it anew. The login is kept in sessionStorage, so it ends with the tab.
"use strict";

// This is sent after logging out, or the browser would add a login that it has cached for another path.
const NO_LOGIN = "None";
// A browser that blocks cookies also blocks the storage. A login then lasts until the page is reloaded.
const kept = (() => { try { return sessionStorage; } catch { return {}; } })();
// Build an absolute URL without a login, because browsers refuse to fetch a URL that has one.
const urlOf = path => new URL(path, location.origin + location.pathname);
const basicLogin = (user, password) => `Basic ${btoa(String.fromCharCode(...new TextEncoder().encode(`${user}:${password}`)))}`;
const needsLogin = () => !$("login").hidden;

// X-Requested-With tells the node not to open the browser's login box.
const fetchAs = (login, path, options) => fetch(urlOf(path),
  {...options, headers: {...options?.headers, "X-Requested-With": "fetch", ...login && {Authorization: login}}});

async function fetchFromNode(path, options) {
  // A refused login is not sent again, because the node would count each poll as a guess.
  if (needsLogin()) return new Response("You are not logged in.", {status: 401});
  const login = kept.login, answer = await fetchAs(login, path, options);
  if (answer.status === 401 && login === kept.login) {
    const hadLogin = login?.startsWith("Basic") || !$("who").hidden;
    askForLogin(hadLogin ? "This node does not accept your login. Has the password changed?" : "");
  }
  return answer;
}

function askForLogin(why) {
  if (needsLogin()) return;
  kept.login = NO_LOGIN;
  $("login").hidden = false;
  $("who").hidden = true;
  say($("login-outcome"), why);
  // Take the focus only if it is free. Otherwise text that is being typed would land in the form.
  if (document.activeElement === document.body) $("login-password").focus();
  showLoggedOut();
}

function showUser({user, has_login}) {
  $("who").hidden = !has_login;
  say($("user"), visible(user));
  $("login-user").value = user;
}

// Return why the node refuses this login, or "" if it accepts it.
async function checkLogin(login) {
  try {
    const answer = await fetchAs(login, "status.json", {signal: AbortSignal.timeout(15000)});
    const why = answer.ok ? "" : (await answer.text()).trim();
    return why.startsWith("invalid username-password") ? "The user or the password is wrong, or the user is disabled."
      : why && `Not logged in: ${why}`;
  } catch { return "This node does not answer."; }
}

$("login").addEventListener("submit", async event => {
  event.preventDefault();
  const login = basicLogin($("login-user").value, $("login-password").value);
  $("log-in").disabled = true;
  say($("login-outcome"), "");
  const why = await checkLogin(login);
  $("log-in").disabled = false;
  say($("login-outcome"), why);
  if (why) return;
  kept.login = login;
  $("login").hidden = true;
  $("login-password").value = "";
  showStale("Connecting to this node…", "");
  pollNow();
});

$("log-out").addEventListener("click", () => {
  kept.login = NO_LOGIN;
  location.reload();  // so that no data stays on the screen
});

{  // Take a login from the page's URL, and remove it there, or a reload would undo logging out.
  const {username, password} = new URL(document.baseURI);
  const decode = text => new URLSearchParams(`text=${text.replace(/[+&]/g, encodeURIComponent)}`).get("text");  // allows a lone %
  if (username || password) {
    kept.login = basicLogin(decode(username), decode(password));
    location.replace(urlOf(""));
  }
}

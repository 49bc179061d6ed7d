// The router. Each page receives its container, and a signal that aborts when the user navigates away.
import { showNewRun } from "./align.js";
import { showChat } from "./chat.js";
import { element, fill, loadPerson, note, request, showError, user } from "./common.js";
import { showComparison } from "./compare.js";
import { showLabelling } from "./label.js";
import { showResults } from "./results.js";
import { showReview } from "./review.js";
import { showRun } from "./run.js";
import { showRuns } from "./runs.js";
import { showTasks } from "./tasks.js";
import { showVoting } from "./vote.js";

let currentPage = new AbortController();

function openPage(view, [page, ...path], search, signal) {
  const fields = new URLSearchParams(search);
  if (page === "new") return showNewRun(view, signal);
  if (page === "chat") return showChat(view, path[0], fields.getAll("model"), signal);
  if (page === "compare") return showComparison(view, fields.getAll("name"), signal);
  if (page === "vote") return showVoting(view, path.join("/"), signal);
  if (page !== "label") return path.length ? showRun(view, path.join("/"), signal) : showRuns(view, signal);
  if (!path.length) return showTasks(view);
  if (path[1] === "results") return showResults(view, path[0], signal);
  return path[1] === "review" ? showReview(view, path[0]) : showLabelling(view, path[0], fields.get("round"), signal);
}

async function navigate() {
  currentPage.abort();
  const { signal } = (currentPage = new AbortController());
  const [route, search = ""] = location.hash.replace(/^#\/?/, "").split("?");
  const view = element("div", {}, note("Loading…"));
  fill(document.getElementById("view"), view);
  showError("");
  loadPerson();
  try {
    const isAllowed = route && (!user.name || /^label(?!.*\/results$)/.test(route));
    const path = (isAllowed ? route : user.name ? "label" : "runs").split("/").map(decodeURIComponent);
    for (const link of document.querySelectorAll("header nav a")) {
      link.ariaCurrent = link.hash === `#/${["compare", "new", "vote"].includes(path[0]) ? "runs" : path[0]}` ? "page" : null;
    }
    await openPage(view, path, search, signal);
  } catch (error) {
    if (signal.aborted) return;
    if (!view.querySelector("h1")) fill(view);
    showError(error.message);
  }
}

document.querySelector("#error button").addEventListener("click", () => showError(""));
try {
  Object.assign(user, await request("/api/me"));
  if (user.name) {
    fill(document.querySelector("header nav"), element("a", { href: "#/label" }, "Your tasks"));
    const signOut = document.querySelector(".sign-out");
    signOut.firstElementChild.textContent = user.name;
    signOut.hidden = false;
  }
  addEventListener("hashchange", navigate);
  navigate();
} catch (error) {
  showError(error.message);
}

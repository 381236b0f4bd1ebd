// The coordinator, and its transactions.

import { count, span } from "./words.js";
import { $, element } from "./elements.js";
import { cell, fill } from "./rows.js";

function showFacts(state) {
  const coordinator = state.crossdir;
  const facts = [
    ["Leader", coordinator.address || "none"],
    ["State", coordinator.alive ? "serving" : coordinator.address ? "down" : "no leader"],
    ["Transactions in flight", coordinator.address ? count(coordinator.transactions) : "–"],
  ];
  fill($("coordinator"), facts.flat().map((value, i) => ({ value, i })), ({ i }) => `${i}`, ({ value, i }) => {
    return element(i % 2 ? "dd" : "dt", "", value);
  });
}

// Only slow transactions: the others end before they can be read.
function showTransactions(state) {
  const slow = state.crossdir.slow_transactions;
  $("transactions").hidden = slow.length === 0;
  fill($("transactions").querySelector("tbody"), slow, (one) => one.transaction, (one) => element("tr", "",
    cell("Transaction", element("code", "", one.transaction)),
    cell("Kind", one.kind),
    cell("Age", span(one.age_ms), "number"),
    cell("Doing or waiting for", one.step)));
}

export function showCoordinator(state) {
  showFacts(state);
  showTransactions(state);
}

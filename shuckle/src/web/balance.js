// How evenly directories and files are spread over the shards.

import { count, counted } from "./words.js";
import { $, text } from "./elements.js";

// Below this a shard takes what is made in its trees, however little the others have.
const ROOM = 49_152;

export function showBalance(state) {
  const led = state.shards.filter((shard) => shard.leader !== null);
  const sum = led.reduce((all, shard) => all + shard.weight, 0);
  const note = $("balance");
  note.hidden = sum === 0;
  if (sum === 0) return;
  const mean = sum / led.length;
  const fullest = led.reduce((most, shard) => (shard.weight > most.weight ? shard : most));
  const times = fullest.weight > ROOM ? `: ${(fullest.weight / mean).toFixed(1)} times the mean` : "";
  text(note, `A shard holds ${counted(Math.round(mean), "directory", "directories")} on average (16 files count as one directory). `
    + `The fullest is shard ${fullest.shard}, which holds ${count(fullest.weight)}${times}.`);
}

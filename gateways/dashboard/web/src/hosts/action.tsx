// Drain, replace and their opposites. The dialog shows the effect, as the server has worked it out, before anything is done.

import { useState } from "preact/hooks";
import { useGet } from "../api/load";
import { send } from "../api/request";
import type { Action } from "../api/types";
import { Ask } from "../ui/ask";
import { Command, Sentence } from "../ui/parts";
import { Await, Trouble } from "../ui/states";
import { capital } from "../words";

const WORDS: Record<Action["action"], [verb: string, done: string]> = {
  drain_host: ["Drain host", "The host is being drained."],
  undrain_host: ["Use host again", "The host is in use again."],
  drain_disk: ["Drain disk", "The disk is being drained."],
  undrain_disk: ["Use disk again", "The disk is in use again."],
  remove_disk: ["Replace disk", "The disk was removed, and its blocks are being rebuilt. You can put a new one in."],
  forget_disk: ["Forget disk", "The disk was removed from the list."],
};

function Effect({ action, onClose }: { action: Action; onClose: () => void }) {
  const effect = useGet("/actions/effect", action);
  const [verb, done] = WORDS[action.action];
  const isRisky = Boolean(effect.data?.warning);
  const act = async () => {
    await send("post", "/actions", { body: { ...action, accepted_warning: effect.data?.warning } });
    return done;
  };
  return (
    <Ask
      title={effect.data?.title ?? verb}
      verb={effect.data && !effect.data.refusal ? verb : undefined}
      isRisky={isRisky}
      act={act}
      onClose={onClose}
    >
      <Await of={effect}>
        {({ effects, warning, refusal, command }) => (
          <>
            <ul class="effects">
              {effects.map((text) => (
                <li key={text}>
                  <Sentence text={text} />
                </li>
              ))}
            </ul>
            {refusal ? <Trouble text={refusal} /> : <Command line={command} />}
            {warning && !refusal && (
              <label class="notice warn check">
                <input key={warning} type="checkbox" required />
                <span>
                  <Sentence text={capital(warning)} /> <b>Do it anyway.</b>
                </span>
              </label>
            )}
          </>
        )}
      </Await>
    </Ask>
  );
}

export function ActionButton({ action }: { action: Action }) {
  // The dialog keeps the action that it was opened for, also if the button offers another one by then.
  const [asked, setAsked] = useState<Action>();
  return (
    <>
      <button type="button" class="small" onClick={() => setAsked(action)}>
        {WORDS[action.action][0]}…
      </button>
      {asked && <Effect action={asked} onClose={() => setAsked(undefined)} />}
    </>
  );
}

// The form into which a login is pasted.

import { useState } from "preact/hooks";
import { failure, send } from "../api/request";
import { Trouble } from "../ui/states";

export function LoginForm() {
  const [isBusy, setBusy] = useState(false);
  const [trouble, setTrouble] = useState("");
  // The server refuses a login over http, but by then it would have crossed the network in the clear.
  if (location.protocol !== "https:") {
    return (
      <a class="button primary" href={`${location.origin.replace("http:", "https:")}/?login${location.hash}`}>
        Log in over https
      </a>
    );
  }
  const submit = async (form: HTMLFormElement) => {
    setBusy(true);
    try {
      const fields = new FormData(form);
      await send("post", "/session", { body: { login: `${fields.get("login")}`.trim(), remember: fields.has("remember") } });
      // Nothing that the page has loaded for another user may stay.
      location.reload();
    } catch (error) {
      setTrouble(failure(error).message);
      setBusy(false);
    }
  };
  return (
    <form
      class="stack login"
      onSubmit={(event) => {
        event.preventDefault();
        if (!isBusy) submit(event.currentTarget);
      }}
    >
      <label>
        Your login
        <input name="login" type="password" required autocomplete="current-password" autofocus />
        <small>Paste the login string that your admin gave you.</small>
      </label>
      <label class="check">
        <input name="remember" type="checkbox" defaultChecked />
        Stay logged in for 30 days
      </label>
      {trouble && <Trouble text={trouble} />}
      <button type="submit" class="primary" aria-disabled={isBusy}>
        Log in
      </button>
    </form>
  );
}

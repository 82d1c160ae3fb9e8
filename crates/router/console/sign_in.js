// The form for the operator token.
import { Component, html } from "./html.js";
import { setToken } from "./api.js";

export class SignIn extends Component {
  render({ wrong, done }) {
    const submit = (event) => {
      event.preventDefault();
      const token = event.target.elements.token.value.trim();
      if (token) {
        setToken(token);
        done();
      }
    };
    return html`<main class="sign-in">
      <form onSubmit=${submit}>
        <h1><img src="console/icon.svg" alt="" width="24" height="24" />Cairn</h1>
        <label for="token">Operator token</label>
        <input id="token" name="token" type="password" autocomplete="off" autofocus required aria-describedby="about" />
        ${wrong && html`<p class="bad" role="alert">The router doesn't accept this token.</p>`}
        <button type="submit" class="primary">Sign in</button>
        <p id="about" class="hint">A line of the router's <code>operator_token_file</code>, or of its <code>cluster_token_file</code> if it has none. This tab keeps it until it is closed.</p>
      </form>
    </main>`;
  }
}

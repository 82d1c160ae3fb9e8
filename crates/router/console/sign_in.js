// The form for the operator token.
import { Component, html } from "./html.js";
import { Denied, signIn } from "./api.js";

const REJECTED = "The router doesn't accept this token.";

/** `wrong`: the router has rejected the token that the tab had. */
export class SignIn extends Component {
  componentDidMount() {
    this.input.focus();
  }

  async submit(event) {
    event.preventDefault();
    try {
      await signIn(this.input.value.trim());
      this.props.done();
    } catch (error) {
      this.setState({ problem: error instanceof Denied ? REJECTED : `The token couldn't be checked: ${error.message}` });
      this.input.focus();
      this.input.select();
    }
  }

  render({ wrong }, { problem = wrong && REJECTED }) {
    return html`<main class="sign-in">
      <form onSubmit=${(event) => this.submit(event)}>
        <h1><img src="console/icon.svg" alt="" width="24" height="24" />Cairn</h1>
        <label for="token">Operator token</label>
        <input id="token" name="token" type="password" autocomplete="off" required aria-describedby="about" ref=${(input) => (this.input = input)} />
        ${problem && html`<p class="bad" role="alert">${problem}</p>`}
        <button type="submit" class="primary">Sign in</button>
        <p id="about" class="hint">A line of the router's <code>operator_token_file</code>, or of its <code>cluster_token_file</code> if it has none. This tab keeps it until it is closed.</p>
      </form>
    </main>`;
  }
}

// The page that creates a stream through the admin API, or declares one through the control API.

const MANAGED_NAME = /^[A-Za-z0-9][A-Za-z0-9_.-]{0,127}$/;

class CreatePage {
  constructor() {
    Object.assign(this, { node: byId("view-create"), section: "streams", running: false });
    onSubmit(byId("create-form"), () => this.submit());
    byId("create-form").addEventListener("input", () => this.validate());
  }

  async enter() {
    this.validate();
    const canDeclare = byId("content").dataset.managed === "yes" && !session.adminDenialReason("control.read", null);
    const { status, body } = canDeclare ? await session.request("GET", CONTROL_PATH) : {};
    byId("create-declare-choice").hidden = status !== 200;
    if (status !== 200) return;
    byId("create-profile").replaceChildren(...Object.keys(body.storage_profiles).map((name) => el("option", { value: name, text: name })));
  }

  get declares() { return byId("create-declare").checked && !byId("create-declare-choice").hidden; }

  /** Shows the first problem of the form, or else the resulting columns. Returns true if the form can be submitted. */
  validate() {
    const name = byId("create-name").value, editor = byId("create-schema");
    byId("create-declaration").hidden = !this.declares;
    let summary = "Rows may be any JSON object.", schemaProblem = "";
    try {
      if (editor.value.trim() || this.declares) {
        const columns = editorColumns(editor.value);
        summary = columns === null ? "The broker checks this schema when it creates the stream."
          : `${pluralize(columns.length, "column")}: ${columns.map((column) => column.join(" ")).join(", ")}`;
      }
    } catch (error) { schemaProblem = error.message; }
    const nameProblem = name && !MANAGED_NAME.test(name) ? "A name must start with a letter or digit and contain only letters, digits, “_”, “.” and “-”" : "";
    const denial = session.adminDenialReason("control.mutate", name || undefined);
    const problem = (denial && `Creating a stream ${denial}.`) || schemaProblem || nameProblem;
    setInvalid(editor, schemaProblem !== "");
    setInvalid(byId("create-name"), nameProblem !== "");
    setStatus(byId("create-status"), problem || summary, problem && "bad");
    byId("create-button").disabled = this.running || !name || problem !== "";
    return !byId("create-button").disabled;
  }

  async submit() {
    if (!this.validate()) return;
    const name = byId("create-name").value, schema = byId("create-schema").value.trim() || "null";
    const options = { sort_by: splitColumns(byId("create-sort").value), exactly_once: byId("create-once").checked };
    const key = splitColumns(byId("create-key").value);
    if (key.length) options.key = key;
    this.running = byId("create-button").disabled = true;
    setStatus(byId("create-status"), "Creating…");
    const { result, error } = await (this.declares ? this.declare(name, schema, options) : runAdmin("create", withSchema({ stream: name, ...options }, schema)));
    this.running = false;
    this.validate();
    if (error) { setStatus(byId("create-status"), error, "bad"); return; }
    showToast(result?.created === false ? `${name} already exists.` : withWarnings(`Created ${name}.`, result ?? {}));
    byId("create-form").reset();
    if (!this.node.hidden) location.replace(streamHref(name));
  }

  async declare(name, schema, options) {
    const members = { ...options, storage_profile: byId("create-profile").value, initialization: "create_if_absent" };
    const serve = byId("create-serve").checked;
    const declared = await runControl(declarationPath(name), withSchema(members, schema), null);
    return declared.error || !serve ? declared : setDesiredState(name, "serving", declared.revision);
  }
}

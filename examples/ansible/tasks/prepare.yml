# Installs the program, and writes each file as NAME.new. Nothing here affects a running server.
- name: Look for the server program
  ansible.builtin.stat: {path: "{{ redis_server }}", get_checksum: false}
  register: installed
  when: redis_systemd

- name: Install the package
  when: redis_systemd and not installed.stat.exists
  block:
    # That service would occupy the port, and every upgrade of the package would restart it.
    - name: Mask the service that comes with the package
      ansible.builtin.file:
        {src: /dev/null, dest: "/etc/systemd/system/{{ redis_package }}.service", state: link, follow: false}
    - name: Install the package
      ansible.builtin.apt: {name: "{{ redis_package }}", update_cache: true, install_recommends: false}
      when: not ansible_check_mode

- name: Create the user
  ansible.builtin.user: {name: "{{ redis_user }}", system: true, create_home: false}
  when: redis_systemd

- name: Read the version and the checksum of the program
  ansible.builtin.shell: |
    version=$({{ redis_server | quote }} --version) &&
    echo "$version cksum=$(cksum < "$(command -v {{ redis_server | quote }})")"
  register: program
  check_mode: false
  changed_when: false
  failed_when: program.rc != 0 and not ansible_check_mode

- name: Create the directories
  ansible.builtin.file:
    path: "{{ item }}"
    state: directory
    owner: "{{ redis_user if redis_systemd and item == redis_data_dir else omit }}"
    group: "{{ redis_user if redis_systemd else omit }}"
    mode: "0750"
  loop: ["{{ redis_conf_dir }}", "{{ redis_data_dir }}"]

- name: Write the files
  ansible.builtin.template:
    src: "{{ item }}"
    dest: "{{ redis_files[item] }}.new"
    group: "{{ redis_user if redis_systemd else omit }}"
    mode: "{{ '0640' if item == 'password.conf.j2' else '0644' }}"
  loop: "{{ redis_files | list }}"
  diff: "{{ ansible_diff_mode and item != 'password.conf.j2' }}"
  register: written

# Compare files instead of notifying a handler, so that an interrupted run does not forget a restart.
- name: Compare them with the files in use
  ansible.builtin.shell: |
    ls {{ redis_data_dir | quote }} | grep -qv lost+found || { echo new; exit; }
    for file in {{ redis_files.values() | map('quote') | join(' ') }}; do
        cmp -s "$file.new" "$file" || { echo outdated; exit; }
    done
  register: compared
  check_mode: false
  changed_when: compared.stdout != ''

- name: Note which servers are new or outdated
  ansible.builtin.set_fact:
    is_new: "{{ compared.stdout == 'new' }}"
    # With --check, the new files were not written.
    is_outdated: "{{ compared.stdout == 'outdated'
                     or (ansible_check_mode and compared.stdout != 'new' and written is changed) }}"

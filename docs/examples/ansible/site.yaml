# On the manager, HOME is the deployment's working directory.
- hosts: web
  gather_facts: false
  vars:
    page: "{{ lookup('env', 'HOME') }}/index.html"
  tasks:
    - name: Write the page
      ansible.builtin.copy:
        content: "{{ greeting }}\n"
        dest: "{{ page }}"
      when: state == "present"

    - name: Remove the page
      ansible.builtin.file:
        path: "{{ page }}"
        state: absent
      when: state == "absent"
